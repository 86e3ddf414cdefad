package jobspec

import (
	"regexp"
	"slices"
	"strings"

	"mvdan.cc/sh/v3/expand"
	"mvdan.cc/sh/v3/pattern"
	"mvdan.cc/sh/v3/syntax"
)

// maxEdit bounds the length of a value and of the words that edit it, because matching takes their product.
const maxEdit = 512

// isEdit reports whether an expansion replaces a pattern or removes one from either end, as ${NAME/a/b} and ${NAME%.sif} do.
func isEdit(p *syntax.ParamExp) bool {
	removals := []syntax.ParExpOperator{syntax.RemSmallPrefix, syntax.RemLargePrefix, syntax.RemSmallSuffix, syntax.RemLargeSuffix}
	isRemoval := p.Exp != nil && slices.Contains(removals, p.Exp.Op)
	return isRemoval || p.Repl != nil
}

// edit applies an expansion for which isEdit holds to a value.
func (sh *shell) edit(value string, p *syntax.ParamExp) string {
	isPlain := len(value) <= maxEdit && !strings.Contains(value, "$") && sh.spend(maxEdit)
	operand := func(w *syntax.Word) *syntax.Word {
		var text string
		if w != nil {
			text = sh.expand(w.Parts)
			hasQuotedWildcard := strings.ContainsAny(text, "*?[") && text != w.Lit()
			isAnchored := p.Repl != nil && strings.IndexAny(text, "#%") == 0
			isPlain = isPlain && len(text) <= maxEdit && !strings.ContainsAny(text, `$~&(\`) && !hasQuotedWildcard && !isAnchored
		}
		return &syntax.Word{Parts: []syntax.WordPart{&syntax.Lit{Value: text}}}
	}
	plain := &syntax.ParamExp{Param: &syntax.Lit{Value: "value"}}
	var glob *syntax.Word
	if p.Repl != nil {
		glob = operand(p.Repl.Orig)
		plain.Repl = &syntax.Replace{All: p.Repl.All, Orig: glob, With: operand(p.Repl.With)}
	} else {
		glob = operand(p.Exp.Word)
		plain.Exp = &syntax.Expansion{Op: p.Exp.Op, Word: glob}
	}
	if !isPlain || !isSupportedGlob(glob.Lit()) {
		return unknown
	}
	edited, err := expand.Literal(&expand.Config{Env: expand.ListEnviron("value=" + value)}, &syntax.Word{Parts: []syntax.WordPart{plain}})
	if err != nil {
		return unknown
	}
	return edited
}

var nestedBracket = regexp.MustCompile(`\[[^]]*\[`)

// isSupportedGlob reports whether package expand can match a pattern. It ignores or panics on others, such as most character classes.
func isSupportedGlob(glob string) bool {
	expression, err := pattern.Regexp(glob, 0)
	if err != nil || nestedBracket.MatchString(glob) {
		return false
	}
	_, err = regexp.Compile(expression)
	return err == nil
}
