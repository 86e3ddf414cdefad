package containerd

import (
	"fmt"
	"testing"

	"golang.org/x/sync/errgroup"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/registry"
)

// TestSharedPull has three containerds pull one image at the same moment, which the registry sends about once.
func TestSharedPull(t *testing.T) {
	t.Parallel()
	hosts := newStockHosts(t, 3)
	first := hosts[0]
	for _, h := range hosts {
		h.install(1, "--snapshotter", "--restart")
		h.pull(h.Ref("pause"))
		h.until("the agents know each other", func() error {
			s, err := h.agent.Agent().Status(t.Context(), control.StatusRequest{})
			if err == nil && len(s.Peers) < len(hosts) {
				err = fmt.Errorf("%d peers", len(s.Peers))
			}
			return err
		})
	}
	const size = 24 << 20
	for _, tt := range []struct{ name, mode, login string }{
		{"public", "fetched", ""},
		{"public-indexed", "lazy", ""},
		{"basic", "fetched", "basic"},
		{"basic-indexed", "lazy", "basic"},
		{"token-indexed", "lazy", "token"},
	} {
		first.Origin.Clear()
		large, content := data(tt.name, size*3/4)
		small, _ := data(tt.name+"-2", size/4)
		ref := first.pushLayers(tt.name, large, small)
		if tt.mode == "lazy" {
			first.pushIndex(ref)
		}
		var auth *cri.AuthConfig
		if tt.login != "" {
			auth = pullSecret
			logins[tt.login](first)
		}
		first.Origin.ResetLog()
		var pulls errgroup.Group
		for _, h := range hosts {
			pulls.Go(func() error { return h.pullAs(ref, auth) })
		}
		first.must(pulls.Wait())
		for _, h := range hosts {
			if mode, why := h.mode(ref); mode != tt.mode {
				t.Errorf("%s on %s: mode %q, because %q", tt.name, h.agent.Name, mode, why)
			}
			h.start(ref).expect("cat "+tt.name, content)
		}
		for _, h := range hosts {
			h.awaitComplete()
		}
		sent := float64(first.Origin.Bytes(registry.Match{})) / size
		if t.Logf("%s: the registry sent %.3f images", tt.name, sent); sent > 1.1 {
			t.Errorf("%s: that is more than 1.1", tt.name)
		}
	}
}
