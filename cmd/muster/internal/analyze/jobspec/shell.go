package jobspec

import (
	"cmp"
	"maps"
	"path"
	"slices"
	"strconv"
	"strings"

	"mvdan.cc/sh/v3/syntax"
)

const (
	unknown   = "$?" // stands in a word for what only running the script would tell
	maxWord   = 4096
	maxScript = 1 << 20
)

// A shell follows a script's plain variable assignments and its working directory, without running anything.
type shell struct {
	reading
	vars   map[string][]string // a scalar has one element
	unused map[string]string   // what was assigned to variables that have not been expanded since; shared with children
	args   []string            // the name and arguments of the function that is being read; nil if they are unknown
	dir    string              // absolute, or relative to where the job is submitted
	jumps  jumps
	doubts *doubts // shared with children
	budget *int    // bytes left to parse, shared with children: quoted commands can expand without end
}

func newShell(how reading, dir string) *shell {
	return &shell{reading: how, vars: map[string][]string{}, unused: map[string]string{}, dir: dir, doubts: newDoubts(), budget: new(2 * maxScript)}
}

// child returns a shell whose changes do not affect sh.
func (sh *shell) child() *shell {
	*sh.budget -= maxWord + len(sh.vars)
	if *sh.budget < 0 { // it will parse nothing
		return sh
	}
	return &shell{reading: sh.reading, vars: maps.Clone(sh.vars), unused: sh.unused, dir: sh.dir, doubts: sh.doubts, budget: sh.budget}
}

// spend subtracts the given number of bytes from the budget, and reports whether the budget was sufficient.
func (sh *shell) spend(bytes int) bool {
	*sh.budget -= bytes
	return *sh.budget >= 0
}

// literalText returns a word without its expansions.
func literalText(w *syntax.Word) string {
	var text strings.Builder
	for _, part := range w.Parts {
		if lit, ok := part.(*syntax.Lit); ok {
			text.WriteString(lit.Value)
		}
	}
	return text.String()
}

// changeDir follows a command if it is cd, pushd or popd.
func (sh *shell) changeDir(words []string) {
	switch {
	case len(words) == 0 || !slices.Contains([]string{"cd", "pushd", "popd"}, words[0]):
	case len(words) != 2 || strings.HasPrefix(words[1], "-") || len(sh.dir) > maxWord:
		sh.dir = unknown
	case strings.IndexAny(words[1], "/~$") == 0:
		sh.dir = words[1]
	case !strings.Contains(sh.dir, "$"):
		sh.dir = path.Join(sh.dir, words[1])
	}
}

// pwd returns the working directory, if the job is submitted in ours.
func (sh *shell) pwd() string {
	if strings.IndexAny(sh.dir, "/~$") == 0 {
		return sh.dir
	}
	return path.Join(sh.submitDir(), sh.dir)
}

func (sh *shell) submitDir() string { return cmp.Or(sh.getenv("PWD"), "$PWD") }

// substitution returns the output of the commands with which scripts compute paths. That of any other command is unknown.
func (sh *shell) substitution(s *syntax.CmdSubst) string {
	if len(s.Stmts) != 1 {
		return unknown
	}
	call, ok := s.Stmts[0].Cmd.(*syntax.CallExpr)
	if !ok || len(call.Args) == 0 {
		return unknown
	}
	if call.Args[0].Lit() == "pwd" {
		return sh.pwd()
	}
	if len(call.Args) > 1 && path.Base(call.Args[0].Lit()) == "muster" && call.Args[1].Lit() == "activate" {
		return "" // its output only sets up the shell
	}
	var program []string
	for _, w := range call.Args[:len(call.Args)-1] {
		program = append(program, w.Lit())
	}
	operand := sh.expand(call.Args[len(call.Args)-1].Parts)
	if strings.Contains(operand, "$") {
		return unknown
	}
	switch strings.Join(program, " ") {
	case "which", "command -v":
		return operand
	case "basename":
		return path.Base(operand)
	case "dirname":
		return path.Dir(operand)
	case "realpath", "readlink -f":
		if strings.IndexAny(operand, "/~") == 0 {
			return operand
		}
		return path.Join(sh.pwd(), operand)
	}
	return unknown
}

// variable returns a variable that the script has set, or an argument of a function.
func (sh *shell) variable(name string) (elements []string, set bool) {
	switch n, err := strconv.Atoi(name); {
	case sh.args == nil:
	case name == "@" || name == "*":
		return sh.args[1:], true
	case err == nil && n >= len(sh.args):
		return nil, true
	case err == nil && n > 0:
		return sh.args[n : n+1], true
	}
	elements, set = sh.vars[name]
	return elements, set
}

// inherited returns a variable that the script has not set.
func (sh *shell) inherited(name string) string {
	switch name {
	case "PWD":
		return sh.pwd()
	case "SLURM_SUBMIT_DIR", "PBS_O_WORKDIR", "LS_SUBCWD":
		return cmp.Or(sh.getenv(name), sh.submitDir())
	}
	return sh.getenv(name)
}

func (sh *shell) assign(a *syntax.Assign, conditional bool) {
	if a.Name == nil || a.Naked {
		return
	}
	old := sh.vars[a.Name.Value]
	var value []string
	if a.Append {
		value = slices.Clone(old)
	}
	switch {
	case a.Array != nil:
		for _, e := range a.Array.Elems {
			value = append(value, sh.fields(e.Value)...)
		}
	case a.Value != nil:
		value = []string{strings.Join(value, " ") + sh.expand(a.Value.Parts)}
	}
	if len(value) <= maxWord {
		sh.unused[a.Name.Value] = strings.Join(value, " ")
	}
	addsWords := len(old) == 1 && len(value) == 1 && strings.HasPrefix(value[0], old[0]+" ") // as in A="$A -v"
	isChoice := conditional && !a.Append && !addsWords && old != nil && !slices.Equal(old, value)
	isOpenChoice := isChoice && !sh.takesLastChoice
	if a.Index != nil || len(value) > maxWord || isOpenChoice {
		value = []string{unknown}
	}
	sh.vars[a.Name.Value] = value
	sh.doubts.assign(a, conditional && !slices.Equal(old, value))
}

// fields expands words. A word that is a single unquoted variable or an array is split, as in: srun $OPTIONS.
func (sh *shell) fields(words ...*syntax.Word) (out []string) {
	for _, w := range words {
		if w == nil || len(w.Parts) == 0 || len(out) > maxWord {
			continue
		}
		_, split := w.Parts[0].(*syntax.ParamExp)
		if q, ok := w.Parts[0].(*syntax.DblQuoted); ok && len(q.Parts) == 1 {
			p, ok := q.Parts[0].(*syntax.ParamExp)
			isArray := ok && p.Index != nil
			isArguments := ok && p.Param != nil && p.Param.Value == "@"
			split = isArray || isArguments
		}
		if text := sh.expand(w.Parts); split {
			out = append(out, strings.Fields(text)...)
		} else {
			out = append(out, text)
		}
	}
	return out
}

func (sh *shell) expand(parts []syntax.WordPart) (text string) {
	for _, part := range parts {
		switch p := part.(type) {
		case *syntax.Lit:
			text += strings.ReplaceAll(p.Value, `\`, "")
		case *syntax.SglQuoted:
			text += p.Value
		case *syntax.DblQuoted:
			text += sh.expand(p.Parts)
		case *syntax.ParamExp:
			text += sh.parameter(p)
		case *syntax.CmdSubst:
			text += sh.substitution(p)
		default:
			text += unknown
		}
		if len(text) > maxWord {
			return unknown
		}
	}
	return text
}

func (sh *shell) parameter(p *syntax.ParamExp) string {
	index, _ := p.Index.(*syntax.Word)
	oneElement := p.Index != nil && (index == nil || index.Lit() != "@" && index.Lit() != "*")
	if p.Param == nil || p.Excl || p.Length || p.Slice != nil || oneElement {
		return unknown
	}
	name := p.Param.Value
	delete(sh.unused, name)
	elements, set := sh.variable(name)
	if variableName.MatchString(name) && len(elements) > 1 && p.Index == nil && !sh.isZsh { // an array's name alone is its first element
		elements = elements[:1]
	}
	value := strings.Join(elements, " ")
	if !set {
		value = sh.inherited(name)
	}
	sh.doubts.expand(p, value)
	if isEdit(p) {
		isKnown := set || value != ""
		if !isKnown || len(elements) > 1 {
			return unknown
		}
		return sh.edit(value, p)
	}
	if p.Exp != nil {
		switch op := strings.TrimPrefix(p.Exp.Op.String(), ":"); {
		case op != "-" && op != "=" && op != "?":
			return unknown
		case value == "" && op != "?":
			if set = true; p.Exp.Word != nil {
				value = sh.expand(p.Exp.Word.Parts)
			}
			if op == "=" {
				sh.vars[name] = []string{value}
			}
		}
	}
	if value == "" && !set {
		return "$" + name
	}
	return value
}
