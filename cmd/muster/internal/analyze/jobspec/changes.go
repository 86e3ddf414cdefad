package jobspec

import (
	"path"
	"regexp"
	"slices"
	"strings"

	"mvdan.cc/sh/v3/syntax"
)

var (
	variableName = regexp.MustCompile(`^[A-Za-z_]\w*$`)
	// quotedChange matches an assignment in a quoted argument of let.
	quotedChange = regexp.MustCompile(`([A-Za-z_]\w*) *(?:[-+*/%]?=[^=]|\+\+|--)|(?:\+\+|--)([A-Za-z_]\w*)`)

	assignOperators = []syntax.BinAritOperator{
		syntax.Assgn, syntax.AddAssgn, syntax.SubAssgn, syntax.MulAssgn, syntax.QuoAssgn, syntax.RemAssgn,
		syntax.AndAssgn, syntax.OrAssgn, syntax.XorAssgn, syntax.ShlAssgn, syntax.ShrAssgn,
	}
)

// computedBy returns the variables to which a node itself gives values that only running the script would tell.
func computedBy(node syntax.Node) (names []string) {
	var target syntax.ArithmExpr
	switch n := node.(type) {
	case *syntax.BinaryArithm:
		if slices.Contains(assignOperators, n.Op) {
			target = n.X
		}
	case *syntax.UnaryArithm:
		if n.Op == syntax.Inc || n.Op == syntax.Dec {
			target = n.X
		}
	case *syntax.LetClause:
		for _, e := range n.Exprs {
			for _, m := range quotedChange.FindAllStringSubmatch(quotedText(e), -1) {
				names = append(names, m[1]+m[2])
			}
		}
	case *syntax.CallExpr:
		names = setByBuiltin(n.Args)
	}
	if word, ok := target.(*syntax.Word); ok {
		names = append(names, word.Lit())
	}
	return slices.DeleteFunc(names, func(name string) bool { return !variableName.MatchString(name) })
}

// quotedText returns the literal parts of a word, with those in quotes.
func quotedText(node syntax.Node) string {
	var text strings.Builder
	if _, isWord := node.(*syntax.Word); !isWord {
		return ""
	}
	syntax.Walk(node, func(part syntax.Node) bool {
		switch p := part.(type) {
		case *syntax.Lit:
			text.WriteString(p.Value)
		case *syntax.SglQuoted:
			text.WriteString(p.Value)
		}
		return true
	})
	return text.String()
}

// setByBuiltin returns the arguments that may name the variables that a builtin such as read sets.
func setByBuiltin(args []*syntax.Word) (names []string) {
	for _, w := range args {
		names = append(names, w.Lit())
	}
	switch {
	case len(names) < 2:
	case slices.Contains([]string{"read", "mapfile", "readarray"}, names[0]):
		return names[1:]
	case len(names) == 2:
	case names[0] == "getopts", names[0] == "printf" && names[1] == "-v":
		return names[2:3]
	}
	return nil
}

// parsesOptions reports whether a loop only goes through the script's own options.
func parsesOptions(loop *syntax.WhileClause) bool {
	var readsArguments, selects, startsContainers bool
	isLauncher := func(w *syntax.Word) bool { return launchesOrStarts(path.Base(w.Lit())) }
	syntax.Walk(loop, func(node syntax.Node) bool {
		switch n := node.(type) {
		case *syntax.Lit:
			isInCondition, isAboutArguments := loop.DoPos.After(n.Pos()), n.Value == "getopts" || n.Value == "#"
			if isInCondition && isAboutArguments {
				readsArguments = true
			}
		case *syntax.CaseClause:
			selects = true
		case *syntax.CallExpr:
			startsContainers = startsContainers || slices.ContainsFunc(n.Args, isLauncher)
		}
		return true
	})
	return readsArguments && selects && !startsContainers
}

func launchesOrStarts(program string) bool {
	return program == "srun" || program == "flux" || slices.Contains(mpiLaunchers, program) || namesRuntime.MatchString(program)
}

// forgetRequiredBy makes the variables unknown that a skipped loop would have set, and that have no default.
func (w walker) forgetRequiredBy(loop syntax.Node) {
	syntax.Walk(loop, func(node syntax.Node) bool {
		if a, ok := node.(*syntax.Assign); ok && a.Name != nil {
			value, isSet := w.vars[a.Name.Value]
			if isSet && strings.Join(value, "") == "" {
				w.forget([]string{a.Name.Value})
			}
		}
		return true
	})
}

// forget makes the values of some variables unknown.
func (sh *shell) forget(names []string) {
	for _, name := range names {
		sh.vars[name] = []string{unknown}
	}
}

// forgetChangedBy prepares for reading a loop's body only once: later iterations see what earlier ones have assigned. A list that only
// grows keeps its first elements.
func (w walker) forgetChangedBy(loop syntax.Node) {
	seen := map[string]bool{}
	var search func(syntax.Node) bool
	search = func(node syntax.Node) bool {
		w.forget(computedBy(node))
		switch n := node.(type) {
		case *syntax.Assign:
			if n.Name != nil && w.vars[n.Name.Value] != nil && !w.keepsValue(n) {
				w.forget([]string{n.Name.Value})
			}
		case *syntax.CallExpr:
			if len(n.Args) == 0 {
				break
			}
			name := n.Args[0].Lit()
			if body := w.functions[name]; body != nil && !seen[name] && w.affords(length(body)) {
				seen[name] = true
				w.spend(length(body))
				syntax.Walk(body, search)
			}
			for _, arg := range n.Args { // the assignments before a command end with it
				syntax.Walk(arg, search)
			}
			return false
		case *syntax.DeclClause:
			return len(seen) == 0 || !declaresLocals(n)
		}
		return true
	}
	if w.affords(length(loop)) {
		w.spend(length(loop))
		syntax.Walk(loop, search)
	}
}

// keepsValue reports whether an assignment leaves a variable as it is, or only adds to it.
func (w walker) keepsValue(a *syntax.Assign) bool {
	switch {
	case a.Naked:
		return true
	case a.Value == nil: // an array, or nothing
		return a.Append
	}
	old, value := strings.Join(w.vars[a.Name.Value], " "), w.expand(a.Value.Parts)
	if a.Append {
		value = old + value
	}
	added, isExtended := strings.CutPrefix(value, old)
	isSeparate := added == "" || strings.IndexAny(added, " :,") == 0 || strings.HasSuffix(old, " ")
	addsElements := isExtended && isSeparate
	return addsElements || strings.HasSuffix(value, ":"+old)
}

// hasStepOptions reports whether a value seems to have options that say where a step runs, or in which image.
func hasStepOptions(value string) bool {
	has := func(option string) bool {
		return strings.HasPrefix(value, option) || strings.Contains(value, " "+option)
	}
	return slices.ContainsFunc([]string{"-N", "-n", "--nodes", "--ntasks", "--nodelist", "-w", "--het-group", "--test-only", "--image", "--container-image"}, has)
}

// doubts holds the conditional assignments that are assumed to happen. Both maps give a variable's line.
type doubts struct {
	assigned map[string]uint
	decisive map[string]uint // Without these assignments, a default would apply, or a step would lack options or an image.
}

func newDoubts() *doubts { return &doubts{map[string]uint{}, map[string]uint{}} }

func (d *doubts) assign(a *syntax.Assign, isDoubtful bool) {
	switch {
	case isDoubtful:
		d.assigned[a.Name.Value] = a.Pos().Line()
	case !a.Append:
		delete(d.assigned, a.Name.Value)
	}
}

func (d *doubts) expand(p *syntax.ParamExp, value string) {
	line, isDoubtful := d.assigned[p.Param.Value]
	if !isDoubtful || value == unknown {
		return
	}
	hasDefault := p.Exp != nil && p.Exp.Word != nil && !isEdit(p)
	words := strings.Fields(value)
	listsImage := len(words) > 1 && slices.ContainsFunc(words, mayBeImage)
	if hasDefault || listsImage || hasStepOptions(value) {
		d.decisive[p.Param.Value] = line
	}
}
