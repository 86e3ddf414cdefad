package snapshotter_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/errdefs"
	"github.com/opencontainers/go-digest"

	"github.com/muster-hpc/muster/agent/snapshotter"
)

// treeDir makes a directory with files where a tree has what is called so.
func treeDir(t *testing.T, tree, kind, name, beneath string, files ...string) string {
	t.Helper()
	if testing.Short() {
		t.Skip("needs root")
	}
	hex := digest.FromString(name).Encoded()
	dir := filepath.Join(tree, kind, hex[:2], hex, beneath)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	for _, f := range files {
		if err := os.WriteFile(filepath.Join(dir, f), []byte(name), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

// TestTrees takes layers from a tree, and those that it does not have, or not in a form that overlayfs can show, from where they come from otherwise.
func TestTrees(t *testing.T) {
	tree := t.TempDir()
	p := newPuller(t, func(o *snapshotter.Options) { o.Trees = snapshotter.Trees{t.TempDir(), tree} })
	dir := treeDir(t, tree, ".layers", "blob 0", "layerfs", "x", "y")
	treeDir(t, tree, ".layers", "blob 1", "layerfs", "z")
	treeDir(t, tree, ".layers", "blob 2", "layerfs", ".wh.x", "w")
	open := treeDir(t, tree, ".layers", "blob 3", "layerfs", "v")
	if err := os.Chmod(open, 0o777); err != nil {
		t.Fatal(err)
	}
	s := p.image("r/i", "no index", "0", "1", "2", "3", "4")
	mode := func(name string) string {
		i, err := p.Stat(t.Context(), name)
		p.must(err)
		return i.Labels["muster/mode"]
	}
	parent := ""
	for i := range s.DiffIDs {
		more := map[string]string{"containerd.io/snapshot/cri.layer-digest": digest.FromString("blob " + string(rune('0'+i))).String()}
		m, err := p.layer("r/i", parent, s, i, more)
		if i < 2 {
			if !errdefs.IsAlreadyExists(err) {
				t.Fatalf("layer %d: %v", i, err)
			}
		} else { // containerd fetches and unpacks this one only
			if p.must(err); i == 2 {
				if got := p.names(m, nil); got != "x y z" {
					t.Errorf("it is unpacked onto %q", got)
				}
			}
			p.must(p.Commit(t.Context(), chain(s, i), "ns/1/extract-x "+chain(s, i), snapshots.WithLabels(map[string]string{"containerd.io/snapshot.ref": chain(s, i)})))
		}
		parent = p.found(chain(s, i), parent).Name
		if want := map[bool]string{true: "local", false: "unpacked"}[i < 2]; mode(parent) != want {
			t.Errorf("layer %d: mode %q, want %q", i, mode(parent), want)
		}
	}
	if got := p.names(p.Prepare(t.Context(), "ns/2/c", parent)); got != "x y z" {
		t.Errorf("a container has %q", got)
	}
	if got := p.names(p.View(t.Context(), "ns/3/v", chain(s, 0))); got != "x y" {
		t.Errorf("the lowest layer has %q", got)
	}
	if s := p.album.Staged(); len(s) > 0 {
		t.Errorf("mounted: %v", s)
	}
	p.must(os.Rename(dir, dir+"-"))
	for _, on := range []string{chain(s, 0), parent} {
		if _, err := p.Prepare(t.Context(), "ns/4/c", on); err == nil || !strings.Contains(err.Error(), dir) {
			t.Errorf("without the lowest layer: %v", err)
		}
	}
	p.must(os.Rename(dir+"-", dir))
	for _, k := range []string{"ns/2/c", "ns/3/v", chain(s, 4), chain(s, 3), chain(s, 2), chain(s, 1), chain(s, 0)} {
		p.must(p.Remove(t.Context(), k))
	}
	if b, err := os.ReadFile(filepath.Join(dir, "x")); err != nil || string(b) != "blob 0" {
		t.Errorf("the tree has lost what is the site's: %v", err)
	}
}

// TestTreeLazy mounts an image lazily of which a tree has the lowest layer, where it can be; and one that lies in a tree as a whole is not mounted at all, as long as
// it is there.
func TestTreeLazy(t *testing.T) {
	tree := t.TempDir()
	p := newPuller(t, func(o *snapshotter.Options) { o.Trees = snapshotter.Trees{tree} })
	treeDir(t, tree, ".layers", "blob", "layerfs", "x")
	s := p.image("r/i", "", "0", "1")
	if _, err := p.layer("r/i", "", s, 0, map[string]string{"containerd.io/snapshot/cri.layer-digest": digest.FromString("blob").String()}); !errdefs.IsAlreadyExists(err) {
		t.Fatal(err)
	}
	if _, err := p.layer("r/i", chain(s, 0), s, 1, nil); !errdefs.IsAlreadyExists(err) {
		t.Fatal(err)
	}
	if got := p.names(p.Prepare(t.Context(), "ns/1/c", chain(s, 1))); got != "a b" {
		t.Errorf("a container has %q", got)
	}

	flat := treeDir(t, tree, ".flat", "config", "", "all", "of", "it")
	if got := p.o.Trees.Image(digest.FromString("config").String()); got != flat {
		t.Errorf("%q, want %q", got, flat)
	}
	s = p.image("r/flat", "", "2", "3", "4")
	s.Dir = flat
	p.album.add("r/flat", s)
	top := p.pull("r/flat", s)
	if got := p.names(p.Prepare(t.Context(), "ns/2/c", top)); got != "all it of" {
		t.Errorf("a container has %q", got)
	}
	if got := p.names(p.Prepare(t.Context(), "ns/3/c", chain(s, 1))); got != "a b" {
		t.Errorf("an image that ends within it has %q", got)
	}
	p.must(os.RemoveAll(flat))
	if got := p.names(p.Mounts(t.Context(), "ns/2/c")); got != "a b c" {
		t.Errorf("when the tree has lost it: %q", got)
	}

	for _, name := range []string{"", "sha256:", "sha256:../../../../etc", "sha256:" + strings.Repeat("../", 21) + "x"} {
		if got := p.o.Trees.Layer(name) + p.o.Trees.Image(name); got != "" {
			t.Errorf("%q leads to %s", name, got)
		}
	}
}
