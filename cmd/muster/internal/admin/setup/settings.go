package setup

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
)

// sections are values of agent.yaml, by section and key.
type sections map[string]map[string]any

// additions are items to append to a list, whether or not it is empty.
type additions []string

// addSettings sets those keys of a configuration file that are missing or empty. It keeps other keys, and comments.
func addSettings(c *install.Change, path string, settings sections) error {
	text, err := install.ReadOptional(path)
	if err != nil {
		return err
	}
	var doc yaml.Node
	if err := yaml.Unmarshal([]byte(text), &doc); err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	if len(doc.Content) == 0 { // empty, or only comments
		doc = yaml.Node{Kind: yaml.DocumentNode, HeadComment: strings.Trim(text, "\ufeff \r\n"), Content: []*yaml.Node{{}}}
	}
	changed := false
	for _, section := range slices.Sorted(maps.Keys(settings)) {
		for _, key := range slices.Sorted(maps.Keys(settings[section])) {
			n, value := setting(doc.Content[0], section, key), settings[section][key]
			isEmpty := n.Tag == "!!null" || n.Value == "" && len(n.Content) == 0
			if more, ok := value.(additions); ok && !isEmpty {
				appendItems(n, more)
			} else if !isEmpty {
				continue
			} else if err := n.Encode(value); err != nil {
				return err
			}
			changed = true
		}
	}
	if !changed {
		return c.Edit(path, text)
	}
	var out strings.Builder
	e := yaml.NewEncoder(&out)
	e.SetIndent(2)
	if err := e.Encode(&doc); err != nil {
		return err
	}
	return c.Edit(path, out.String())
}

// appendItems extends a list, which may be written as one string with commas, or be an alias of another.
func appendItems(n *yaml.Node, items []string) {
	if n.Kind == yaml.AliasNode {
		*n = yaml.Node{Kind: n.Alias.Kind, Value: n.Alias.Value, Content: slices.Clone(n.Alias.Content)}
	}
	if n.Kind == yaml.ScalarNode {
		n.Value = strings.Join(append([]string{strings.TrimSpace(n.Value)}, items...), ",")
		return
	}
	for _, item := range items {
		n.Content = append(n.Content, &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: item})
	}
}

// setting returns the value of a setting, which the file may have as section.key. It adds an empty one if needed.
func setting(root *yaml.Node, section, key string) *yaml.Node {
	for i := 0; i+1 < len(root.Content); i += 2 {
		if strings.EqualFold(root.Content[i].Value, section+"."+key) {
			return root.Content[i+1]
		}
	}
	return child(child(root, section), key)
}

// child returns the value of a key in a mapping, adding an empty one if needed. n may be null.
func child(n *yaml.Node, key string) *yaml.Node {
	n.Kind, n.Tag, n.Value = yaml.MappingNode, "", ""
	for i := 0; i+1 < len(n.Content); i += 2 {
		if strings.EqualFold(n.Content[i].Value, key) {
			return n.Content[i+1]
		}
	}
	n.Content = append(n.Content, &yaml.Node{Kind: yaml.ScalarNode, Value: key}, &yaml.Node{})
	return n.Content[len(n.Content)-1]
}
