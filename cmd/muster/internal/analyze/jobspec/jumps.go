package jobspec

import "slices"

// jumps follows the commands that skip others: exit, exec, return, break and continue.
type jumps struct {
	pending string // While this jump is under way, statements are skipped.
	// The rest of the current function or loop may be skipped, so no jump in it is certain.
	mayReturn, mayLeaveLoop bool
}

// follow begins a jump if a command certainly makes one.
func (j *jumps) follow(c command) {
	kind := c.words[0]
	if kind == "exec" && len(c.words) > 1 {
		kind = "exit"
	}
	returns, leavesLoop := kind == "return" && c.depth > 0, kind == "break" || kind == "continue"
	switch {
	case c.conditional || c.inLoop || j.mayReturn || j.mayLeaveLoop:
		j.mayReturn, j.mayLeaveLoop = j.mayReturn || returns, j.mayLeaveLoop || leavesLoop
	case kind == "exit" || returns || leavesLoop:
		j.pending = kind
	}
}

// land ends a jump if it is one of some kinds.
func (j *jumps) land(kinds ...string) {
	if slices.Contains(kinds, j.pending) {
		j.pending = ""
	}
}

func (j *jumps) enterFunction() (leave func()) {
	before := j.mayReturn
	return func() {
		j.mayReturn = before
		j.land("return")
	}
}

func (j *jumps) enterLoop() (leave func()) {
	before := j.mayLeaveLoop
	return func() {
		j.mayLeaveLoop = before
		j.land("break", "continue")
	}
}
