package config

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math"
	"regexp"
	"slices"
	"strings"

	"github.com/agnivade/levenshtein"
	"go.yaml.in/yaml/v3"
)

// parseFile returns the settings of a configuration file by key. A value is a string or a []string, exactly as it was
// written: YAML's own types would turn the node name 007 into 7, and the user ID 0100 into 64.
func parseFile(text []byte, tolerate tolerance) (map[string]any, error) {
	root, err := onlyDocument(text)
	if err != nil {
		return nil, err
	}
	c := Default()
	p := fileParser{known: Settings(&c), values: map[string]any{}, lines: map[string]int{}, tolerate: tolerate}
	return p.values, p.section("", root)
}

// syntaxHints explain the usual causes of YAML's syntax errors.
var syntaxHints = []struct {
	sign *regexp.Regexp
	hint string
}{
	{regexp.MustCompile(`(?m)^ *\t[ \t]*[^#\s]`), "indent with spaces, not tabs"},
	{regexp.MustCompile("(?m)^```"), "remove the ``` lines"},
	{regexp.MustCompile(`(?m)^[^#\n]*([\[,]\s*|[-:] +)\*|^[^#"'\n]*:\s*\[[^\]"'\n]*\[`), "put values with * or [ in quotes"},
}

func withHint(err error, text []byte) error {
	for _, h := range syntaxHints {
		if h.sign.Match(text) {
			return fmt.Errorf("%w; %s", err, h.hint)
		}
	}
	return err
}

// CheckYAML returns an error unless text is a single YAML document. Viper ignores whatever follows the first.
func CheckYAML(text []byte) error {
	_, err := onlyDocument(text)
	return err
}

// onlyDocument parses text, in which nothing but empty documents may follow the first.
func onlyDocument(text []byte) (*yaml.Node, error) {
	var root *yaml.Node
	for decoder := yaml.NewDecoder(bytes.NewReader(text)); ; {
		var doc yaml.Node
		switch err := decoder.Decode(&doc); {
		case errors.Is(err, io.EOF):
			return root, nil
		case err != nil:
			return nil, withHint(err, text)
		case root == nil:
			root = doc.Content[0]
		case !isNull(doc.Content[0]):
			return nil, fmt.Errorf("line %d: a second YAML document begins; remove the --- and merge its keys into the first", doc.Line)
		}
	}
}

func isNull(n *yaml.Node) bool { return n == nil || n.ShortTag() == "!!null" }

func resolveAlias(n *yaml.Node) *yaml.Node {
	if n != nil && n.Kind == yaml.AliasNode {
		return n.Alias
	}
	return n
}

type fileParser struct {
	known  []Setting
	values map[string]any
	lines  map[string]int // where each setting was given

	tolerate tolerance
}

// section reads the keys below prefix, which is empty or ends with a dot. Keys may contain dots, and case is ignored.
func (p *fileParser) section(prefix string, n *yaml.Node) error {
	n = resolveAlias(n)
	switch {
	case isNull(n):
		return nil
	case n.Kind != yaml.MappingNode && prefix == "":
		return fmt.Errorf("line %d: expected 'key: value', with a space after the colon", n.Line)
	case n.Kind != yaml.MappingNode:
		return fmt.Errorf("line %d: %q is a section and takes keys, not a value", n.Line, strings.TrimSuffix(prefix, "."))
	}
	var children map[string]yaml.Node // decoding applies merge keys, and refuses a key that occurs twice
	if err := n.Decode(&children); err != nil {
		if typed, ok := errors.AsType[*yaml.TypeError](err); ok {
			return errors.New(typed.Errors[0])
		}
		return err
	}
	if i := slices.IndexFunc(n.Content, isNull); i >= 0 && i%2 == 0 { // decoding skips it
		return fmt.Errorf("line %d: a value has no key", n.Content[i].Line)
	}
	for _, name := range inFileOrder(children) {
		child := children[name]
		if err := p.entry(prefix+strings.ToLower(name), &child); err != nil {
			return err
		}
	}
	return nil
}

func inFileOrder(children map[string]yaml.Node) (names []string) {
	for name := range children {
		names = append(names, name)
	}
	slices.Sort(names)
	slices.SortStableFunc(names, func(a, b string) int { return children[a].Line - children[b].Line })
	return names
}

// entry reads one key.
func (p *fileParser) entry(key string, n *yaml.Node) error {
	if slices.ContainsFunc(p.known, func(s Setting) bool { return strings.HasPrefix(s.Key, key+".") }) {
		return p.section(key+".", n)
	}
	i := slices.IndexFunc(p.known, func(s Setting) bool { return s.Key == key })
	switch {
	case i < 0 && isEmptyMapping(n):
		return p.tolerate(p.unknown(key, n))
	case i < 0:
		return p.unknown(key, n)
	}
	if first, ok := p.lines[key]; ok {
		return fmt.Errorf("line %d: %s is already set in line %d; remove one of them", n.Line, key, first)
	}
	p.lines[key] = n.Line
	named := func(err error) error { return fmt.Errorf("line %d: %s: %w", n.Line, key, err) }
	value, err := plainValue(resolveAlias(n), p.tolerate.within(named))
	if err == nil {
		err = p.known[i].setFromFile(value, p.tolerate.within(named))
	}
	if err != nil {
		return named(err)
	}
	if value != nil {
		p.values[key] = value
	}
	return nil
}

func isEmptyMapping(n *yaml.Node) bool { return n.Kind == yaml.MappingNode && len(n.Content) == 0 }

// plainValue returns nil, a string or a []string.
func plainValue(n *yaml.Node, tolerate tolerance) (any, error) {
	switch {
	case isNull(n):
		return nil, nil
	case isEmptyMapping(n):
		return nil, tolerate(errors.New("it takes a value, not keys; remove the {}"))
	case n.Kind == yaml.ScalarNode && n.Style&yaml.TaggedStyle != 0 && !strings.HasPrefix(n.Tag, "!!"):
		return n.Value, tolerate(fmt.Errorf("%.40q is a YAML tag, which has no effect here; remove it, or put the value in quotes", n.Tag))
	case n.Kind == yaml.ScalarNode:
		return n.Value, nil
	case n.Kind == yaml.MappingNode:
		return nil, errors.New("it takes a value, not keys; check the indentation, and quote values that contain ': '")
	}
	items := []string{}
	for _, item := range n.Content {
		item = resolveAlias(item)
		if item.Kind == yaml.SequenceNode {
			return nil, errors.New("a list cannot contain a list; put values with [ in quotes")
		}
		value, err := plainValue(item, tolerate)
		if err != nil {
			return nil, err
		}
		text, _ := value.(string)
		items = append(items, text)
	}
	return items, nil
}

// unknown names the known key with the smallest edit distance. A key without its section (quota) is near too.
func (p *fileParser) unknown(key string, n *yaml.Node) error {
	if n.Kind == yaml.MappingNode && len(n.Content) > 0 { // a misspelled section
		key += "." + strings.ToLower(n.Content[0].Value)
	}
	key = fmt.Sprintf("%.80s", key)
	best, least := "", math.MaxInt
	for _, s := range p.known {
		d := levenshtein.ComputeDistance(key, s.Key)
		if _, leaf, ok := strings.Cut(s.Key, "."); ok {
			d = min(d, levenshtein.ComputeDistance(key, leaf)+1)
		}
		if d < least {
			best, least = s.Key, d
		}
	}
	return fmt.Errorf("line %d: unknown key %q; the nearest known one is %q", n.Line, key, best)
}
