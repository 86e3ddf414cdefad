package jobhooks

import (
	"bytes"
	"regexp"
	"slices"

	"mvdan.cc/sh/v3/syntax"
)

// A Reach says whether a script gets to a command.
type Reach int

// The values of Reach, from worst to best.
const (
	Absent      Reach = iota // the script does not contain the command
	Unreachable              // it always exits first
	Conditional              // it can succeed without running the command
	Reached
)

// musterHook matches muster's hooks, and the ways in which sites run all scripts of a directory.
var musterHook = regexp.MustCompile(`muster|prolog\.d|epilog\.d|run-parts|flux-prolog@|flux-epilog@`)

// Calls reports whether a site's own hook can call muster's.
func Calls(script []byte) bool { return ReachesHook(script) >= Conditional }

// ReachesHook is Reaches for any of muster's hooks.
func ReachesHook(script []byte) Reach { return Reaches(script, musterHook) }

var shellShebang = regexp.MustCompile(`\A#!.*\b(ba|da|a|k|z)?sh\b`)

// Reaches follows a shell script to a command with a word that matches program. Nothing is executed, and sourced files
// are not read. For a program in another language, any match counts.
func Reaches(script []byte, program *regexp.Regexp) Reach {
	switch {
	case !program.Match(script):
		return Absent
	case bytes.Contains(script, []byte("# Written by 'muster install")), bytes.IndexByte(script, 0) >= 0,
		bytes.HasPrefix(script, []byte("#!")) && !shellShebang.Match(script):
		return Reached
	}
	file, err := syntax.NewParser().Parse(bytes.NewReader(script), "")
	if err != nil {
		return Reached
	}
	t := tracer{program: program, variables: map[string]bool{}, functions: map[string]*syntax.Stmt{}}
	t.list(file.Stmts, Reached)
	return t.best
}

// A tracer walks a script. Its methods take how surely a statement is reached, and return how surely the next one is.
// An exit with an error does not count against a later command, unless it always happens: the job does not run then.
type tracer struct {
	program   *regexp.Regexp
	variables map[string]bool // whose value matches
	functions map[string]*syntax.Stmt
	calls     int // of functions, to bound the work
	best      Reach
	skipped   bool // a successful exit has been possible
}

const maxCalls = 1000

func (t *tracer) list(stmts []*syntax.Stmt, at Reach) Reach {
	for _, s := range stmts {
		at = t.statement(s, at)
	}
	return at
}

func (t *tracer) statement(s *syntax.Stmt, at Reach) Reach {
	switch c := s.Cmd.(type) {
	case *syntax.CallExpr:
		if after := t.call(c, at); !s.Background {
			return after
		}
	case *syntax.DeclClause:
		t.assign(c.Args, at)
	case *syntax.Block:
		return t.list(c.Stmts, at)
	case *syntax.Subshell:
		t.isolated(c.Stmts, at)
	case *syntax.TimeClause:
		if c.Stmt != nil {
			return t.statement(c.Stmt, at)
		}
	case *syntax.FuncDecl:
		t.functions[c.Name.Value] = c.Body
		t.isolated([]*syntax.Stmt{c.Body}, Unreachable)
	case *syntax.BinaryCmd:
		return t.binary(c, at)
	case *syntax.IfClause:
		return t.ifClause(c, at)
	case *syntax.CaseClause:
		return t.caseClause(c, at)
	case *syntax.WhileClause:
		t.list(c.Do, t.list(c.Cond, at))
	case *syntax.ForClause:
		if loop, ok := c.Loop.(*syntax.WordIter); ok {
			t.variables[loop.Name.Value] = t.mentions(loop)
		}
		t.list(c.Do, at)
	}
	return at
}

// isolated follows statements whose exit does not end the script.
func (t *tracer) isolated(stmts []*syntax.Stmt, at Reach) {
	skipped := t.skipped
	t.list(stmts, at)
	t.skipped = skipped
}

// inert commands do not run their arguments.
var inert = []string{":", "[", "cat", "chmod", "echo", "logger", "ls", "mkdir", "printf", "rm", "test", "touch", "true"}

func (t *tracer) call(c *syntax.CallExpr, at Reach) Reach {
	t.assign(c.Assigns, at)
	if len(c.Args) == 0 {
		return at
	}
	name := c.Args[0].Lit()
	if body := t.functions[name]; body != nil && t.calls < maxCalls {
		t.calls++
		delete(t.functions, name) // recursion reaches nothing new
		defer func() { t.functions[name] = body }()
		return t.statement(body, at)
	}
	if !slices.Contains(inert, name) && slices.ContainsFunc(c.Args, func(w *syntax.Word) bool { return t.mentions(w) }) {
		t.found(at)
	}
	if name != "exit" && (name != "exec" || len(c.Args) == 1) {
		return at
	}
	fails := name == "exit" && len(c.Args) > 1 && c.Args[1].Lit() != "0"
	t.skipped = t.skipped || at != Unreachable && !fails
	return Unreachable
}

func (t *tracer) found(at Reach) {
	if t.skipped {
		at = min(at, Conditional)
	}
	t.best = max(t.best, at)
}

func (t *tracer) assign(assigns []*syntax.Assign, at Reach) {
	for _, a := range assigns {
		if a.Name == nil || a.Value == nil && a.Array == nil {
			continue
		}
		t.variables[a.Name.Value] = t.mentions(a)
		syntax.Walk(a, func(n syntax.Node) bool {
			sub, ok := n.(*syntax.CmdSubst)
			if ok {
				t.isolated(sub.Stmts, at)
			}
			return !ok
		})
	}
}

// mentions reports whether the program is named anywhere in n, also through a variable.
func (t *tracer) mentions(n syntax.Node) (found bool) {
	syntax.Walk(n, func(n syntax.Node) bool {
		switch n := n.(type) {
		case *syntax.Lit:
			found = found || t.program.MatchString(n.Value)
		case *syntax.SglQuoted:
			found = found || t.program.MatchString(n.Value)
		case *syntax.ParamExp:
			found = found || n.Param != nil && t.variables[n.Param.Value]
		}
		return !found
	})
	return found
}

// branches returns how surely the code after a condition is reached if it holds, and if not. A condition about the
// program itself, such as whether it is installed, does not count against it.
func (t *tracer) branches(cond *syntax.Stmt, at Reach) (then, otherwise Reach) {
	if c, ok := cond.Cmd.(*syntax.CallExpr); ok && len(c.Args) == 1 && !cond.Negated {
		switch c.Args[0].Lit() {
		case "true", ":":
			return at, Unreachable
		case "false":
			return Unreachable, at
		}
	}
	if t.mentions(cond) {
		return at, at
	}
	return min(at, Conditional), min(at, Conditional)
}

// join returns how surely the statement after several alternatives is reached.
func join(before Reach, ends ...Reach) Reach {
	if slices.Max(ends) == Unreachable {
		return Unreachable
	}
	return before
}

func (t *tracer) binary(c *syntax.BinaryCmd, at Reach) Reach {
	if c.Op != syntax.AndStmt && c.Op != syntax.OrStmt { // a pipeline
		t.isolated([]*syntax.Stmt{c.X}, at)
		t.isolated([]*syntax.Stmt{c.Y}, at)
		return at
	}
	at = t.statement(c.X, at)
	taken, other := t.branches(c.X, at)
	if c.Op == syntax.OrStmt {
		taken, other = other, taken
	}
	skipped := t.skipped
	end := t.statement(c.Y, taken)
	t.skipped = skipped || t.skipped && !t.mentions(c.X)
	return join(at, end, other)
}

func (t *tracer) ifClause(c *syntax.IfClause, at Reach) Reach {
	if len(c.Cond) == 0 { // else
		return t.list(c.Then, at)
	}
	at = t.list(c.Cond, at)
	cond := c.Cond[len(c.Cond)-1]
	then, otherwise := t.branches(cond, at)
	skipped := t.skipped
	then = t.list(c.Then, then)
	if c.Else != nil {
		otherwise = t.ifClause(c.Else, otherwise)
	}
	t.skipped = skipped || t.skipped && !t.mentions(cond)
	return join(at, then, otherwise)
}

func (t *tracer) caseClause(c *syntax.CaseClause, at Reach) Reach {
	ends := []Reach{at} // if no pattern matches
	for _, item := range c.Items {
		ends = append(ends, t.list(item.Stmts, min(at, Conditional)))
		if slices.ContainsFunc(item.Patterns, func(w *syntax.Word) bool { return w.Lit() == "*" }) {
			ends[0] = Unreachable
		}
	}
	return join(at, ends...)
}
