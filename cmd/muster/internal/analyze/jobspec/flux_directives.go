package jobspec

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"sync"
)

// fluxSentinel matches the start of a directive. It captures the text before "flux:", usually the script language's comment marker.
var fluxSentinel = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^([^\pL\pN_]*)(?:flux|FLUX):`) })

var (
	errMisplaced = errors.New("all directives must begin alike, with no command between them")
	errOpenQuote = errors.New("a quote is not closed; triple quotes around several lines must end their lines")
	errBackslash = errors.New("a backslash cannot continue a directive; begin another directive instead")
)

// A fluxDirective is a list of arguments for "flux batch".
type fluxDirective struct {
	line  int
	words []string
}

// fluxDirectives returns a script's directives, whose syntax is defined by Flux's RFC 36. Unlike those of sbatch, they may be
// indented or follow a command. With an error, it also returns the directives that precede the error.
func fluxDirectives(text string) (all []fluxDirective, _ error) {
	// The first directive determines the directive prefix (such as "# flux:") and the comment marker (such as "#").
	var sentinel, comment string
	ended := false
	lines := strings.Split(text, "\n")
	for i := 0; i < len(lines); i++ {
		line := lines[i]
		m := fluxSentinel().FindStringSubmatch(line)
		switch {
		case m == nil:
			ended = ended || strings.TrimSpace(line) != "" && !strings.HasPrefix(line, comment)
			continue
		case sentinel == "":
			sentinel, comment = m[0], strings.TrimRight(m[1], " \t")
		case ended || m[0] != sentinel:
			return all, fmt.Errorf("line %d: %w", i+1, errMisplaced)
		}
		joined, count := joinQuotedLines(lines[i:], sentinel)
		words, err := directiveWords(joined)
		if err != nil {
			return all, fmt.Errorf("line %d: %w", i+1, err)
		}
		if len(words) > 0 {
			all = append(all, fluxDirective{i + 1, words})
		}
		i += count - 1
	}
	return all, nil
}

var tripleQuotes = []string{`"""`, `'''`}

// joinQuotedLines returns the text and line count of the directive that begins in lines[0]. A directive spans several lines if its first
// line ends with an opening triple quote. The first line's indentation is then removed from the other lines.
func joinQuotedLines(lines []string, sentinel string) (text string, count int) {
	first := strings.TrimPrefix(lines[0], sentinel)
	indent := strings.TrimSuffix(first, strings.TrimLeft(first, " \t"))
	for _, quote := range tripleQuotes {
		if !strings.HasSuffix(first, quote) || strings.Count(first, quote)%2 == 0 {
			continue
		}
		var quoted []string
		for _, line := range lines[1:] {
			rest, continues := strings.CutPrefix(line, sentinel)
			if !continues {
				break
			}
			quoted = append(quoted, strings.TrimPrefix(rest, indent))
			if strings.HasSuffix(rest, quote) {
				break
			}
		}
		return first + strings.Join(quoted, "\n"), 1 + len(quoted)
	}
	return first, 1
}

// directiveWords splits a directive into words and removes their quotes. Nothing is expanded, and an unquoted # begins a
// comment even within a word.
func directiveWords(text string) (words []string, _ error) {
	for {
		text = strings.TrimLeft(text, " \t\r")
		if text == "" || text[0] == '#' {
			return words, nil
		}
		var word strings.Builder
		for text != "" && !strings.Contains(" \t\r#", text[:1]) {
			part, rest, err := cutWordPart(text)
			if err != nil {
				return nil, err
			}
			word.WriteString(part)
			text = rest
		}
		words = append(words, word.String())
	}
}

// cutWordPart returns the value of the quoted string, escape sequence or byte with which text begins.
func cutWordPart(text string) (part, rest string, _ error) {
	for _, quote := range tripleQuotes {
		if strings.HasPrefix(text, quote) {
			part, rest, closed := strings.Cut(text[len(quote):], quote)
			if !closed {
				return "", "", errOpenQuote
			}
			// If the string ends with more than three quotes, the last three close it and the others are part of its text.
			after := strings.TrimLeft(rest, quote[:1])
			return part + strings.TrimSuffix(rest, after), after, nil
		}
	}
	switch {
	case text == `\`:
		return "", "", errBackslash
	case text[0] == '\\':
		return text[1:2], text[2:], nil
	case text[0] != '"' && text[0] != '\'':
		return text[:1], text[1:], nil
	}
	var value []byte
	for i := 1; i < len(text); i++ {
		if text[i] == text[0] {
			return string(value), text[i+1:], nil
		}
		if text[i] == '\\' && i+1 < len(text) && (text[i+1] == text[0] || text[i+1] == '\\') {
			i++
		}
		value = append(value, text[i])
	}
	return "", "", errOpenQuote
}
