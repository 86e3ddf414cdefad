package open

import (
	"fmt"
	"slices"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestCachedImageDoesNotWaitForPeers(t *testing.T) {
	dir, nodes, steps := t.TempDir(), []string{"127.0.0.1", "127.0.0.2", "127.0.0.3"}, 0
	t.Setenv("XDG_CONFIG_HOME", dir)
	t.Setenv("XDG_STATE_HOME", dir)
	server, err := registry.Start(dir+"/registry", registry.Options{})
	must(t, err)
	defer server.Close()
	push := func(content string) {
		dir := t.TempDir()
		must(t, images.WriteLayout(dir+"/app", images.Layer(images.File("file", content))))
		_, err = registry.Push(t.Context(), server.Addr+"/app", dir+"/app", "")
		must(t, err)
	}
	// start says how each node got the image. Only one that has waited in vain is outside the swarm.
	start := func(l launch.Launch) (*lifecycle.Image, string) {
		cfg := config.Default()
		cfg.Store.Dir, cfg.Agent.Socket = dir+"/"+l.Self, dir+"/none"
		img, err := Opener{Config: &cfg}.Open(t.Context(), &l, server.Addr+"/app", image.Options{})
		if err != nil {
			return nil, err.Error()
		}
		layer := img.Resolved.Layers[0]
		switch err := img.Config().Blobs.ReadAt(t.Context(), layer.Ref(), make([]byte, layer.Size), 0, ztoc.Demand); {
		case err != nil:
			return img, err.Error()
		case img.Leave == nil:
			return img, "waited"
		case img.Job() == "":
			return img, "cached"
		}
		return img, "shared"
	}
	step := func(all, active []string, want string) {
		t.Helper()
		steps++
		opened, got := make([]*lifecycle.Image, len(active)), make([]string, len(active))
		var tasks sync.WaitGroup
		for i, node := range active {
			tasks.Go(func() {
				opened[i], got[i] = start(launch.Launch{Job: "job", Step: fmt.Sprint(steps), Nodes: all, Self: node})
			})
		}
		tasks.Wait()
		if fmt.Sprint(got) != want {
			t.Fatalf("got %v, want %s", got, want)
		}
		for _, img := range opened {
			must(t, img.Close())
		}
	}
	push("first")
	step(nodes[:2], nodes[:2], "[shared shared]")
	step(nodes, nodes[:1], "[cached]")
	step(nodes, nodes[1:2], "[cached]")
	step(nodes, nodes, "[cached cached shared]")
	push("second")
	step(nodes, nodes, "[shared shared shared]")
}

// One version is pulled directly and the other with another node, in either order.
func TestCachedTagMeansItsNewestVersion(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for a registry that is down")
	}
	for _, sharedFirst := range []bool{false, true} {
		r, nodes := newTagRegistry(t), []string{"127.0.0.1", "127.0.0.2"}
		openers, steps := []Opener{newOpener(t), newOpener(t)}, 0
		runAll := func(shared bool) []ztoc.Digest {
			steps++
			opened, digests := make([]*lifecycle.Image, len(nodes)), make([]ztoc.Digest, len(nodes))
			var tasks sync.WaitGroup
			for i, node := range nodes {
				l := &launch.Launch{Job: "job", Step: fmt.Sprint(steps), Nodes: nodes, Self: node}
				if !shared {
					l = new(launch.Launch)
				}
				tasks.Go(func() {
					var err error
					if opened[i], err = openers[i].Open(t.Context(), l, r.proxy.Addr+"/app", image.Options{}); err != nil {
						t.Error(err)
					}
				})
			}
			tasks.Wait()
			if t.Failed() {
				t.FailNow()
			}
			for i, img := range opened {
				digests[i] = img.Resolved.Digest
				must(t, img.Close())
			}
			return digests
		}
		r.push("first")
		runAll(sharedFirst)
		r.push("second")
		want := runAll(!sharedFirst)
		r.proxy.Inject(registry.Match{}, 0, registry.Reset())
		for _, p := range openers {
			p.Config.Pull = "missing"
		}
		if got := runAll(sharedFirst); !slices.Equal(got, want) {
			t.Errorf("the first version was shared: %v; got %v, want %v", sharedFirst, got, want)
		}
	}
}
