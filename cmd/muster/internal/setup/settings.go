package setup

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/muster-hpc/muster/cmd/muster/internal/install"
)

// sections are values of agent.yaml, by section and key.
type sections map[string]map[string]any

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
			if n := child(child(doc.Content[0], section), key); n.Tag == "!!null" || n.Value == "" && len(n.Content) == 0 {
				if err := n.Encode(settings[section][key]); err != nil {
					return err
				}
				changed = true
			}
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
