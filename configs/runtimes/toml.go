// Package runtimes is what muster changes in the configuration of containerd, podman and docker, as functions of text.
//
// Files belong to the site. So a file is edited, never written anew from what was parsed: each line of ours says so, one that was changed carries what
// it was, and Undo gives back what the site had, byte for byte. After every edit the file is parsed, and whatever has changed beside what was
// meant is an error, with the file as it was.
package runtimes

import (
	"errors"
	"fmt"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/pelletier/go-toml/v2"
	"github.com/pelletier/go-toml/v2/unstable"
)

// What marks our lines.
const (
	begin   = "# muster: begin ('muster install … --undo' removes this)"
	beginNL = "# muster: begin, a new line before it too ('muster install … --undo' removes this)"
	end     = "# muster: end"
	added   = " # muster: added"
	was     = " # muster: was "
)

// bom is the byte order mark, which containerd 1 accepts.
const bom = "\ufeff"

// A Setting is a key of a table of a TOML file.
type Setting struct {
	Table []string
	Key   string
	Value any // string, bool, or []any of those
}

// ErrByHand says that a file is written in a way that only people should change.
var ErrByHand = errors.New("it cannot be changed without risk: do it by hand")

// Set is text with the settings in it.
func Set(text string, settings []Setting) (string, error) {
	if rest, ok := strings.CutPrefix(text, bom); ok {
		out, err := Set(rest, settings)
		return bom + out, err
	}
	want, err := parse(text)
	if err != nil {
		return text, err
	}
	out := text
	for _, s := range settings {
		if !put(want, s) {
			return text, byHand(s)
		}
		out = set(out, s)
	}
	return out, same(out, want)
}

func byHand(s Setting) error {
	return fmt.Errorf("%s.%s: %w", strings.Join(s.Table, "."), s.Key, ErrByHand)
}

// same is an error unless text says what is wanted.
func same(text string, want map[string]any) error {
	got, err := parse(text)
	if err != nil || !reflect.DeepEqual(got, want) {
		return ErrByHand
	}
	return nil
}

func parse(text string) (map[string]any, error) {
	m := map[string]any{}
	err := toml.Unmarshal([]byte(strings.TrimPrefix(text, bom)), &m)
	if syntax, ok := errors.AsType[*toml.DecodeError](err); ok {
		line, _ := syntax.Position()
		err = fmt.Errorf("line %d: %w", line, err)
	}
	return m, err
}

// put sets a value in a parsed file; false if something else is in its place.
func put(m map[string]any, s Setting) bool {
	for _, t := range s.Table {
		next, ok := m[t]
		if !ok {
			next = map[string]any{}
			m[t] = next
		}
		if m, ok = next.(map[string]any); !ok {
			return false
		}
	}
	m[s.Key] = s.Value
	return true
}

// Get finds a value in a parsed file; nil if there is none.
func Get(text string, table []string, key string) any {
	m, err := parse(text)
	if err != nil {
		return nil
	}
	for _, t := range table {
		m, _ = m[t].(map[string]any)
	}
	return m[key]
}

func literal(v any) string {
	switch v := v.(type) {
	case string:
		return fmt.Sprintf("%q", v)
	case []any:
		items := make([]string, len(v))
		for i, item := range v {
			items[i] = literal(item)
		}
		return "[" + strings.Join(items, ", ") + "]"
	}
	return fmt.Sprint(v)
}

var bareKey = regexp.MustCompile(`^[A-Za-z0-9_-]+$`)

// dotted formats the name of a table or of a value.
func dotted(name []string) string {
	parts := slices.Clone(name)
	for i, part := range parts {
		if !bareKey.MatchString(part) {
			parts[i] = literal(part)
		}
	}
	return strings.Join(parts, ".")
}

// statements splits a valid file into lines, and keeps those of a multi-line value together.
func statements(text string) (list []string) {
	pending := ""
	for line := range strings.Lines(text) {
		pending += line
		p := unstable.Parser{}
		p.Reset([]byte(pending))
		if p.NextExpression() || p.Error() == nil {
			list, pending = append(list, pending), ""
		}
	}
	return append(list, pending)
}

// set changes or adds one line, or adds a table at the end.
func set(text string, s Setting) string {
	lines := statements(text)
	table := -1
	for i, l := range lines {
		name, kind := keys(l)
		if kind == unstable.Table || kind == unstable.ArrayTable {
			if table >= 0 {
				break
			}
			if kind == unstable.Table && slices.Equal(name, s.Table) {
				table = i
			}
			continue
		}
		if table < 0 || kind != unstable.KeyValue || !slices.Equal(name, []string{s.Key}) {
			continue
		}
		if reflect.DeepEqual(Get(l, nil, s.Key), s.Value) {
			return text
		}
		old, nl := strings.CutSuffix(l, "\n")
		lines[i] = indent(l) + s.Key + " = " + literal(s.Value) + was + strings.ReplaceAll(old, "\n", "\n"+was)
		if nl {
			lines[i] += "\n"
		}
		return strings.Join(lines, "")
	}
	line := s.Key + " = " + literal(s.Value)
	if table < 0 {
		return text + block(text, "["+dotted(s.Table)+"]\n  "+line+"\n")
	}
	if !strings.HasSuffix(lines[table], "\n") {
		lines[table] += "\n"
		return strings.Join(lines, "") + indent(lines[table]) + "  " + line + added // Undo cuts the line and the new line before it
	}
	return strings.Join(slices.Insert(lines, table+1, indent(lines[table])+"  "+line+added+"\n"), "")
}

// keys reads one line as TOML: the name of a table or of a value.
func keys(line string) (name []string, kind unstable.Kind) {
	p := unstable.Parser{}
	p.Reset([]byte(line))
	if !p.NextExpression() {
		return nil, unstable.Invalid
	}
	e := p.Expression()
	if e.Kind != unstable.Table && e.Kind != unstable.ArrayTable && e.Kind != unstable.KeyValue {
		return nil, e.Kind
	}
	for it := e.Key(); it.Next(); {
		name = append(name, string(it.Node().Data))
	}
	return name, e.Kind
}

func indent(line string) string { return line[:len(line)-len(strings.TrimLeft(line, " \t"))] }

// block is lines of ours, to be put behind text.
func block(text, lines string) string {
	if text != "" && !strings.HasSuffix(text, "\n") {
		return "\n" + beginNL + "\n" + lines + end + "\n"
	}
	return begin + "\n" + lines + end + "\n"
}

// Undo is text without anything of ours.
func Undo(text string) string {
	if rest, ok := strings.CutPrefix(text, bom); ok {
		return bom + Undo(rest)
	}
	for {
		at := strings.Index(text, begin+"\n")
		if nl := strings.Index(text, "\n"+beginNL+"\n"); nl >= 0 && (at < 0 || nl < at) {
			at = nl
		}
		if at < 0 {
			break
		}
		_, after, found := strings.Cut(text[at:], end+"\n")
		if !found {
			break // somebody has taken the end away: what is whose, nobody knows
		}
		text = text[:at] + after
	}
	lines := strings.SplitAfter(text, "\n")
	for i, l := range lines {
		if _, old, ok := strings.Cut(l, was); ok {
			lines[i] = old
		}
		if strings.HasSuffix(l, added+"\n") {
			lines[i] = ""
		}
		if strings.HasSuffix(l, added) { // the file's last line, and there was no new line before it
			lines[i] = ""
			lines[i-1] = strings.TrimSuffix(lines[i-1], "\n")
		}
	}
	return strings.Join(lines, "")
}
