package containerd

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/registry"
)

// An image shares the snapshots of one that has a wrong attached index.
func TestWrongIndexStaysWithItsImage(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"another repository", "a digest"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newKubeletHost(t, nil)
			layer, content := data("right", 5<<20)
			first, second := h.pushLayers("first", layer), h.pushLayers("second", layer)
			h.pushIndex(first, "--plain-soci")
			digest, err := registry.FalsifyIndex(t.Context(), h.Direct()+"/first:latest", "right", "wrong")
			h.must(err)
			h.pull(first)
			h.pull(first) // as with imagePullPolicy: Always
			h.start(first).expect("cat wrong", content)
			if name == "a digest" {
				second = strings.TrimSuffix(first, ":latest") + "@" + digest
			}
			h.pull(second)
			h.until("a container can be created", func() error { return h.create(second) })
			h.start(second).expect("cat right; test ! -e wrong", content)
		})
	}
}
