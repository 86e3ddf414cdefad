package containerd

import (
	"fmt"
	"maps"
	"slices"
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
	first.must(first.OriginRate(200)) // nodes prefer a registry that is much faster than their peers
	for _, login := range []string{"public", "basic", "token"} {
		first.Origin.Clear()
		pullTogether(t, hosts, login)
	}
}

// pullTogether pulls an image with an index and one without on all hosts.
func pullTogether(t *testing.T, hosts []*host, login string) {
	const size = 12 << 20
	first, contents := hosts[0], map[string]string{}
	modes := map[string]string{login + "-plain": "fetched", login + "-indexed": "lazy"}
	for name, mode := range modes {
		large, content := data(name, size*3/4)
		small, _ := data("small-"+name, size/4)
		if ref := first.pushLayers(name, large, small); mode == "lazy" {
			first.pushIndex(ref)
		}
		contents[name] = content
	}
	var auth *cri.AuthConfig
	if requireLogin := logins[login]; requireLogin != nil {
		auth = pullSecret
		requireLogin(first)
	}
	first.Origin.ResetLog()
	for _, name := range slices.Sorted(maps.Keys(modes)) {
		var pulls errgroup.Group
		for _, h := range hosts {
			pulls.Go(func() error { return h.pullAs(h.Ref(name), auth) })
		}
		first.must(pulls.Wait())
		for _, h := range hosts {
			h.start(h.Ref(name)).expect("cat "+name, contents[name])
		}
	}
	for _, h := range hosts {
		h.awaitComplete()
	}
	for name, want := range modes {
		if mode, why := hosts[1].mode(first.Ref(name)); mode != want {
			t.Errorf("%s: mode %q, because %q", name, mode, why)
		}
		sent := float64(first.Origin.Bytes(registry.Match{Repo: name})) / size
		if t.Logf("%s: the registry sent %.3f images", name, sent); sent < 1 || sent > 1.1 {
			t.Errorf("%s: that is not between 1 and 1.1", name)
		}
	}
}
