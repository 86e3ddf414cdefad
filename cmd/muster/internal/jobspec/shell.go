package jobspec

import (
	"fmt"
	"slices"
	"strings"

	"mvdan.cc/sh/v3/syntax"
)

const (
	unknown   = "$?" // stands in a word for what only running the script would tell
	maxWord   = 4096
	maxScript = 1 << 20
)

// A shell follows a script's plain variable assignments without running anything.
type shell struct {
	getenv func(string) string
	vars   map[string][]string // a scalar has one element
}

// commands calls visit with the expanded words of each simple command.
func (sh *shell) commands(text string, visit func(line uint, words []string)) error {
	if len(text) > maxScript {
		return fmt.Errorf("the script is larger than %d MiB", maxScript>>20)
	}
	file, err := syntax.NewParser().Parse(strings.NewReader(strings.ToValidUTF8(text, "?")), "")
	if err != nil {
		return fmt.Errorf("line %w", err)
	}
	var branchEnd uint // assignments before this offset may or may not run
	syntax.Walk(file, func(node syntax.Node) bool {
		var assigns []*syntax.Assign
		switch n := node.(type) {
		case *syntax.IfClause, *syntax.CaseClause, *syntax.BinaryCmd, *syntax.Subshell, *syntax.FuncDecl:
			branchEnd = max(branchEnd, n.End().Offset())
		case *syntax.WordIter:
			sh.vars[n.Name.Value] = []string{unknown}
		case *syntax.DeclClause:
			assigns = n.Args
		case *syntax.CallExpr:
			if len(n.Args) == 0 {
				assigns = n.Assigns
			}
			visit(n.Pos().Line(), sh.fields(n.Args...))
		}
		for _, a := range assigns {
			sh.assign(a, a.Pos().Offset() < branchEnd)
		}
		return true
	})
	return nil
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
	if a.Index != nil || len(value) > maxWord || conditional && !a.Append && old != nil && !slices.Equal(old, value) {
		value = []string{unknown}
	}
	sh.vars[a.Name.Value] = value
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
			split = ok && p.Index != nil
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
	if p.Param == nil || p.Excl || p.Length || p.Slice != nil || p.Repl != nil || oneElement {
		return unknown
	}
	name := p.Param.Value
	elements, set := sh.vars[name]
	value := strings.Join(elements, " ")
	if !set {
		value = sh.getenv(name)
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
