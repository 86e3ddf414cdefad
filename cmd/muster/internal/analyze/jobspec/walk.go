package jobspec

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"mvdan.cc/sh/v3/syntax"
)

const (
	maxIterations = 64 // A longer loop is read once, like one of unknown length.
	maxCallDepth  = 8
)

// A command is a simple command with its words expanded.
type command struct {
	line  uint
	words []string
	input string // the command's here-documents
	flow
}

// A flow says how the script's control flow reaches a command.
type flow struct {
	inLoop      bool // in a loop of unknown length
	conditional bool
	background  bool
	redirected  bool // its output goes to a file or a pipe
	indirect    bool // in a function that the script is not seen to call
	depth       int  // of function calls

	job   *shellJob      // nil unless the node's shell runs the command itself in the background, and not as a step
	piped map[string]int // in a pipeline of steps, the nodes that need each image; otherwise nil
}

// A shellJob is one execution of a command in the background. Its own commands run in turn.
type shellJob struct {
	owner     *shell // Only this shell can wait for it.
	mayNotRun bool   // It is started under a condition, or the script has paused since, so it may not run beside later jobs.
}

// A walker visits a script's commands in the order in which they would run. It takes every branch.
type walker struct {
	*shell
	visit     func(command)
	functions map[string]*syntax.Stmt
	called    map[string]bool
	hidden    map[string][]string // the variables that the current function's locals hide; nil outside a function
}

// commands calls visit with each simple command.
func (sh *shell) commands(text string, visit func(command)) error {
	return sh.commandsIn(flow{}, text, visit)
}

// commandsIn is like commands, for a text that f reaches.
func (sh *shell) commandsIn(f flow, text string, visit func(command)) error {
	*sh.budget -= len(text)
	if len(text) > maxScript || *sh.budget < 0 {
		return fmt.Errorf("the script is larger than %d MiB", maxScript>>20)
	}
	file, err := syntax.NewParser().Parse(strings.NewReader(quotePathKeys(strings.ToValidUTF8(text, "?"))), "")
	if err != nil {
		return fmt.Errorf("line %w", err)
	}
	w := walker{sh, visit, map[string]*syntax.Stmt{}, map[string]bool{}, nil}
	outer := w.jumps
	w.walk(file, f)
	w.jumps = outer
	for _, name := range slices.Sorted(maps.Keys(w.functions)) {
		if !w.called[name] {
			w.function(w.functions[name], flow{conditional: true, indirect: true})
		}
	}
	return nil
}

var isShellOption = regexp.MustCompile(`^[-+]\w`)

var pathKey = regexp.MustCompile(`\[(/[\w./-]*)\]([=}])`)

// quotePathKeys quotes the paths that are keys of associative arrays, which the parser would take for arithmetic.
func quotePathKeys(script string) string { return pathKey.ReplaceAllString(script, `["$1"]$2`) }

// hasStep reports whether a command, or one of a pair of commands, is srun.
func hasStep(s *syntax.Stmt) bool {
	isStep := func(s *syntax.Stmt) bool {
		call, ok := s.Cmd.(*syntax.CallExpr)
		return ok && len(call.Args) > 0 && call.Args[0].Lit() == "srun"
	}
	if pipe, ok := s.Cmd.(*syntax.BinaryCmd); ok {
		return isStep(pipe.X) || isStep(pipe.Y)
	}
	return isStep(s)
}

func writesFile(r *syntax.Redirect) bool {
	return slices.Contains([]syntax.RedirOperator{syntax.RdrOut, syntax.AppOut, syntax.RdrClob, syntax.RdrAll, syntax.AppAll}, r.Op)
}

func (w walker) walk(node syntax.Node, f flow) {
	var assigns []*syntax.Assign
	switch n := node.(type) {
	case *syntax.Stmt:
		if w.jumps.pending != "" {
			return
		}
		f.background = f.background || n.Background
		f.redirected = f.redirected || slices.ContainsFunc(n.Redirs, writesFile)
		if n.Background {
			f.job = &shellJob{owner: w.shell, mayNotRun: f.conditional}
			defer w.enterSubshell()()
		}
	case *syntax.IfClause, *syntax.CaseClause:
		f.conditional = true
	case *syntax.BinaryCmd:
		if n.Op == syntax.Pipe || n.Op == syntax.PipeAll {
			if f.piped == nil && hasStep(n.X) && hasStep(n.Y) {
				f.piped = map[string]int{}
			}
			first := f
			first.redirected = true
			w.walkInSubshell(n.X, first)
			w.walkInSubshell(n.Y, f)
			return
		}
		w.walk(n.X, f)
		f.conditional = true
		w.walk(n.Y, f)
		return
	case *syntax.Subshell, *syntax.CmdSubst, *syntax.ProcSubst:
		defer w.enterSubshell()()
	case *syntax.FuncDecl:
		w.functions[n.Name.Value] = n.Body
		return
	case *syntax.ForClause:
		w.loop(n, f)
		return
	case *syntax.WhileClause:
		if w.takesNoOptions && f.depth == 0 && parsesOptions(n) {
			w.forgetRequiredBy(n)
			return
		}
		f.inLoop = true
		w.forgetChangedBy(n)
		defer w.jumps.enterLoop()()
	case *syntax.DeclClause:
		assigns = n.Args
		if w.hidden != nil && declaresLocals(n) {
			w.declareLocals(n, f)
			return
		}
	case *syntax.Redirect:
		if n.Hdoc != nil {
			w.visit(command{line: n.Pos().Line(), input: literalText(n.Hdoc)})
		}
	case *syntax.CallExpr:
		if len(n.Args) == 0 {
			assigns = n.Assigns
		} else {
			w.callWith(n.Assigns, command{line: n.Pos().Line(), words: w.fields(n.Args...), flow: f})
		}
	}
	syntax.Walk(node, func(child syntax.Node) bool {
		if child != nil && child != node {
			w.walk(child, f)
		}
		return child == node
	})
	for _, a := range assigns {
		w.assign(a, f.conditional)
	}
	w.forget(computedBy(node))
}

// enterSubshell returns a function that undoes all later changes to the variables and the directory.
func (w *walker) enterSubshell() (leave func()) {
	dir, vars, jumps := w.dir, w.vars, w.jumps
	w.hidden = nil // its locals are restored with the rest
	if w.affords(len(w.vars)) {
		w.spend(len(w.vars))
		w.vars = maps.Clone(w.vars)
	}
	return func() { w.dir, w.vars, w.jumps = dir, vars, jumps }
}

func (w walker) walkInSubshell(node syntax.Node, f flow) {
	defer w.enterSubshell()()
	w.walk(node, f)
}

// affords reports whether so many bytes can be read again, and leave enough of the budget for quoted commands.
func (w walker) affords(bytes int) bool { return *w.budget-bytes > maxScript }

// length is what reading a node again takes from the budget.
func length(n syntax.Node) int { return max(256, int(n.End().Offset())-int(n.Pos().Offset())) }

// callWith is call for a command that assignments precede, which last only as long as the command.
func (w walker) callWith(assigns []*syntax.Assign, c command) {
	hidden := map[string][]string{}
	for _, a := range assigns {
		hidden[a.Name.Value] = w.vars[a.Name.Value]
	}
	for _, a := range assigns {
		w.assign(a, false)
	}
	w.call(c)
	w.restore(hidden)
}

// restore gives variables their earlier values, or unsets those that had none.
func (w walker) restore(hidden map[string][]string) {
	for name, value := range hidden {
		w.vars[name] = value
		if value == nil {
			delete(w.vars, name)
		}
	}
}

// call visits a command, or the commands of the function that it names.
func (w walker) call(c command) {
	if len(c.words) == 0 {
		return
	}
	name := c.words[0]
	body := w.functions[name]
	if body == nil || c.depth >= maxCallDepth || !w.affords(length(body)) {
		w.called[name] = false
		w.visit(c)
		w.changeDir(c.words)
		w.jumps.follow(c)
		switch name {
		case "set":
			if len(c.words) > 1 && !isShellOption.MatchString(c.words[1]) {
				w.args = nil
			}
		case "shift":
			w.shift(c)
		case "unset":
			w.unset(c)
		}
		return
	}
	w.spend(length(body))
	w.called[name] = true
	defer func(args []string) { w.args = args }(w.args)
	w.args = c.words
	c.depth++
	w.function(body, c.flow)
}

// function reads a function's body, and then restores the variables that its locals have hidden.
func (w walker) function(body *syntax.Stmt, f flow) {
	w.hidden = map[string][]string{}
	defer w.jumps.enterFunction()()
	w.walk(body, f)
	w.restore(w.hidden)
}

func declaresLocals(n *syntax.DeclClause) bool {
	isGlobal := func(a *syntax.Assign) bool {
		return a.Name == nil && a.Value != nil && strings.HasPrefix(a.Value.Lit(), "-") && strings.Contains(a.Value.Lit(), "g")
	}
	return slices.Contains([]string{"local", "declare", "typeset"}, n.Variant.Value) && !slices.ContainsFunc(n.Args, isGlobal)
}

// declareLocals assigns unconditionally, because a new local does not depend on the value that it hides.
func (w walker) declareLocals(n *syntax.DeclClause, f flow) {
	for _, a := range n.Args {
		w.walk(a, f)
		if a.Name == nil {
			continue
		}
		_, isRepeated := w.hidden[a.Name.Value]
		if !isRepeated {
			w.hidden[a.Name.Value] = w.vars[a.Name.Value]
		}
		if a.Naked && !isRepeated {
			w.vars[a.Name.Value] = nil
		}
		w.assign(a, f.conditional && isRepeated)
	}
}

// unset empties variables, unless the command may not run.
func (w walker) unset(c command) {
	if c.conditional || slices.Contains(c.words, "-f") {
		return
	}
	for _, name := range c.words[1:] {
		w.vars[name] = nil
	}
}

// shift drops a function's first argument. After any other form of the command, the arguments are unknown.
func (w walker) shift(c command) {
	if len(c.words) == 1 && len(w.args) > 1 && !c.inLoop {
		w.args = w.args[1:]
	} else {
		w.args = nil
	}
}

// loop reads the body of a for loop once for each value, if the values are known.
func (w walker) loop(n *syntax.ForClause, f flow) {
	var name string
	var values []string
	w.walk(n.Loop, f)
	if iter, ok := n.Loop.(*syntax.WordIter); ok {
		name, values = iter.Name.Value, loopValues(w.fields(iter.Items...))
	}
	if len(values) == 0 || n.Select || !w.affords(len(values)*length(n)) {
		values, f.inLoop = []string{unknown}, true
		w.forgetChangedBy(n)
	}
	w.spend((len(values) - 1) * length(n))
	defer w.jumps.enterLoop()()
	for _, value := range values {
		if w.jumps.pending != "" {
			break
		}
		w.vars[name] = []string{value}
		for _, stmt := range n.Do {
			w.walk(stmt, f)
		}
		w.jumps.land("continue")
	}
}

var sequence = regexp.MustCompile(`^\{(0|[1-9]\d{0,8})\.\.(0|[1-9]\d{0,8})\}$`)

// loopValues expands sequences such as {1..4}. It returns nil if the values are unknown or too many.
func loopValues(words []string) (values []string) {
	for _, word := range words {
		switch m := sequence.FindStringSubmatch(word); {
		case m != nil:
			first, _ := strconv.Atoi(m[1])
			last, _ := strconv.Atoi(m[2])
			for i := min(first, last); i <= max(first, last) && len(values) <= maxIterations; i++ {
				values = append(values, strconv.Itoa(i))
			}
		case strings.ContainsAny(word, "$*?[{"):
			return nil
		default:
			values = append(values, word)
		}
	}
	if len(values) > maxIterations {
		return nil
	}
	return values
}
