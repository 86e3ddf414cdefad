package study

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/costmodel"
)

func TestStaggeredPullsAreNoted(t *testing.T) {
	for start, want := range map[float64]bool{0.3: false, 16: true} {
		var text strings.Builder
		(&Study{events: []costmodel.Event{{Node: "n1", Pull: 7}, {Node: "n2", Start: start, Pull: 7}}}).Print(&text)
		if strings.Contains(text.String(), "node n2 began") != want {
			t.Errorf("%v s later: %s", start, &text)
		}
	}
}

func TestResultsOfAnotherRegistryAreRefused(t *testing.T) {
	dir := t.TempDir()
	write := func(name, text string) string {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return filepath.Join(dir, name)
	}
	var events strings.Builder
	_ = costmodel.WriteEvents(&events, []costmodel.Event{{
		Run: "r", Experiment: "e", Strategy: "podman", Image: "127.0.0.1:1/a:9000-bytes-1-layers", Content: costmodel.ContentApp,
		TotalBytes: 9e6, NewBytes: 9e6, Layers: 1, ClusterNodes: 1, InstanceType: "x", Node: "n1", Pull: 1,
	}})
	write("events.csv", events.String())
	for uri, accepted := range map[string]bool{"127.0.0.1:1/a": true, "127.0.0.1:2/a": false} {
		s := Study{Out: dir, Experiment: "e", Strategies: []string{lazyStrategy}, Log: io.Discard}
		err := s.Load(t.Context(), write("study.yaml", "uri: "+uri+"\nsizes: [{total: 9000}]\nlayers: [{exact: 1}]"))
		if (err == nil) != accepted {
			t.Errorf("%s: %v", uri, err)
		}
	}
}
