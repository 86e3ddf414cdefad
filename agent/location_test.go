package agent_test

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/published"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/tests/registry"
)

func (w *world) location(name string) origin.IndexLocation {
	c, err := origin.New(origin.Options{})
	w.must(err)
	w.t.Cleanup(func() { c.Close() })
	l, err := c.IndexLocation(name)
	w.must(err)
	return l
}

// emptyCluster starts nodes that know none of the world's others.
func (w *world) emptyCluster(name string, size int, l origin.IndexLocation) (nodes []*node) {
	for i := range size {
		nodes = append(nodes, w.start(fmt.Sprint(name, i), func(o *agent.Options) {
			patient(i, o)
			o.IndexLocation, o.Mounts, o.MountConf.Quota = l, filepath.Join(w.dir, o.Name+"-mounts"), 1<<30
		}))
	}
	return nodes
}

func (w *world) awaitPublished(l origin.IndexLocation) (indexes published.Indexes) {
	img := w.resolved()
	w.until(func() bool {
		indexes, _ = published.GetIndexes(w.t.Context(), l, img, 1<<30)
		return indexes != nil
	})
	return indexes
}

func TestIndexAndProfileOutliveTheNodes(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("mounting needs root")
	}
	for _, kind := range []string{"directory", "repository"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			w := newRebuilt(t)
			l := w.location(map[string]string{"directory": t.TempDir(), "repository": w.proxy.Addr + "/site/indexes"}[kind])
			var name string
			for n := range w.series.Files() {
				name = max(name, n)
			}
			first := w.emptyCluster("first", 3, l)
			for _, r := range w.prologs(first, control.StageRequest{Job: "job", Ready: control.Mounted, UID: -1}) {
				if got, err := os.ReadFile(filepath.Join(r.Hosts[0].Mount, name)); string(got) != w.series.Files()[name] {
					t.Fatalf("%s has the wrong content, or %v", name, err)
				}
			}
			w.epilogs(first, "job")
			if index := w.awaitPublished(l)[w.layer.Digest]; len(index.Packed) == 0 || len(index.Digests) == 0 {
				t.Errorf("%d bytes of index and %d of file digests were published", len(index.Packed), len(index.Digests))
			}
			img := w.resolved()
			w.until(func() bool { _, err := published.GetProfile(t.Context(), l, img); return err == nil })
			// The job starts only if it does not wait for the layer.
			w.proxy.Inject(registry.Match{Kind: registry.Blob, Ref: string(w.layer.Digest)}, 0, registry.Hang())
			second := w.emptyCluster("second", 2, l)
			w.begin(second, "job")
			if s := w.state(second[0], "job"); s.Start != control.StartProfile {
				t.Errorf("the new cluster started by %q", s.Start)
			}
		})
	}
}

func TestRebuiltImageThatOneNodeHasIndexed(t *testing.T) {
	t.Parallel()
	w := newRebuilt(t)
	l := w.location(t.TempDir())
	rest := w.emptyCluster("rest", 2, l)
	w.cache(rest, control.StageRequest{})
	w.series.AddPackage(addedSize)
	w.push()
	w.cache(w.emptyCluster("one", 1, l), control.StageRequest{})
	w.awaitPublished(l)
	w.proxy.ResetLog()
	w.begin(rest, "new")
	w.awaitLocal("new", rest...)
	w.checkRegistry()
}

func TestDamagedEntryIsReplaced(t *testing.T) {
	t.Parallel()
	w, dir := newRebuilt(t), t.TempDir()
	l := w.location(dir)
	w.cache(w.emptyCluster("first", 1, l), control.StageRequest{})
	w.awaitPublished(l)
	files, _ := filepath.Glob(dir + "/*")
	w.must(os.Truncate(files[0], 100))
	second := w.emptyCluster("second", 1, l)
	w.cache(second, control.StageRequest{})
	w.verify(second[0])
	w.awaitPublished(l)
}

// A silentLocation never answers.
type silentLocation struct{ origin.IndexLocation }

func (silentLocation) Get(ctx context.Context, _ string, _ int64) ([]byte, error) {
	<-ctx.Done()
	return nil, context.Cause(ctx)
}

// A fullLocation refuses new entries.
type fullLocation struct{ origin.IndexLocation }

func (fullLocation) Put(context.Context, string, []byte) error { return syscall.ENOSPC }

func TestJobStartsWithoutItsLocation(t *testing.T) {
	t.Parallel()
	w := newRebuilt(t)
	down, err := registry.StartProxy(registry.Upstream(w.proxy.Addr))
	w.must(err)
	defer down.Close()
	down.Inject(registry.Match{}, 0, registry.Reset())
	for name, l := range map[string]origin.IndexLocation{
		"gone": w.location(t.TempDir() + "/unmounted/indexes"), "down": w.location(down.Addr + "/indexes"), "silent": silentLocation{},
		"full": fullLocation{w.location(t.TempDir())},
	} {
		nodes := w.emptyCluster(name, 1, l)
		w.cache(nodes, control.StageRequest{})
		w.verify(nodes[0])
	}
}

// Anybody can copy an image, and attach an index to the copy. This one leaves a large layer to the agent.
func TestAttachedIndexIsNeverPublished(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 12<<20, 9<<20)
	l, attached, built := w.location(t.TempDir()), w.layers[0], w.layers[1]
	st, err := store.Open(t.TempDir(), store.Options{})
	w.must(err)
	defer st.Close()
	im, err := image.Open(t.Context(), image.Options{Repo: w.repository(), Store: st})
	w.must(err)
	defer im.Close()
	x, err := im.MakeIndex(t.Context(), image.IndexOptions{MinLayer: built.Size + 1})
	w.must(err)
	w.must(x.Push(t.Context(), w.repository()))

	w.prologs(w.emptyCluster("n", 1, l), control.StageRequest{Job: "job", Ready: control.Complete, NoMount: true, UID: -1})
	if indexes := w.awaitPublished(l); indexes[attached.Digest].Packed != nil || indexes[built.Digest].Packed == nil {
		t.Errorf("published the indexes of %v, want only that of %s", slices.Collect(maps.Keys(indexes)), built.Digest)
	}
}
