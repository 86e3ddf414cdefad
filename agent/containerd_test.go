package agent_test

import (
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/containerd/containerd/v2/core/mount"
	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/errdefs"
	"github.com/google/go-containerregistry/pkg/name"
	"github.com/google/go-containerregistry/pkg/v1/remote"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/agent/snapshotter/snapshottertest"
	"github.com/muster-hpc/muster/lazyfs/mountd"
	"github.com/muster-hpc/muster/tests/registry"
)

// pulled is the world's image as containerd pulls it.
func (w *world) pulled() snapshottertest.Image {
	w.t.Helper()
	ref, err := name.ParseReference(w.image, name.Insecure)
	if err != nil {
		w.t.Fatal(err)
	}
	img, err := remote.Image(ref)
	if err != nil {
		w.t.Fatal(err)
	}
	config, err := img.ConfigFile()
	if err != nil {
		w.t.Fatal(err)
	}
	digest, err := img.Digest()
	if err != nil {
		w.t.Fatal(err)
	}
	configName, err := img.ConfigName()
	if err != nil {
		w.t.Fatal(err)
	}
	i := snapshottertest.Image{Ref: w.image, Manifest: digest.String(), Config: configName.String()}
	for _, d := range config.RootFS.DiffIDs {
		i.DiffIDs = append(i.DiffIDs, d.String())
	}
	return i
}

// mounted mounts a snapshot until the test ends, or unmount is called.
func mounted(t *testing.T, m []mount.Mount, err error) (dir string, unmount func()) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
	dir = t.TempDir()
	if err := mount.All(m, dir); err != nil {
		t.Fatalf("%v: %v", m, err)
	}
	unmount = sync.OnceFunc(func() {
		if err := mount.UnmountAll(dir, unix.MNT_DETACH); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(unmount)
	return dir, unmount
}

// TestContainerd has the agent's snapshotter pull an image and run it, whatever happens to the agent and the mounts, and remove it.
func TestContainerd(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("containerd's snapshots need root")
	}
	w := newWorld(t, 12<<20, 2<<20, 100_000)
	mounts := filepath.Join(w.dir, "mounts")
	start := func() *node { return w.start("n0", func(o *agent.Options) { o.Mounts = mounts }) }
	n := start()
	s, closes, err := snapshottertest.Dial(filepath.Join(w.dir, "n0", "agent.sock"))
	if err != nil {
		t.Fatal(err)
	}
	defer closes()
	ctx := t.Context()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	i := w.pulled()
	top, err := i.Pull(ctx, s)
	must(err)
	info, err := s.Stat(ctx, top)
	must(err)
	if info.Labels["muster/mode"] != "fetched" || info.Labels["muster/reason"] == "" {
		t.Errorf("%v", info.Labels)
	}
	// look mounts a container, or what is left of it, as long as f looks at it.
	look := func(m []mount.Mount, err error, f func(dir string)) {
		t.Helper()
		dir, unmount := mounted(t, m, err)
		f(dir)
		unmount()
	}
	var want map[string]string
	same := func(dir string) {
		t.Helper()
		got := sums(t, dir)
		if want == nil {
			want = got
		}
		if len(got) < 100 || !maps.Equal(got, want) {
			t.Errorf("%d files, and some differ", len(got))
		}
	}
	two := func(dir string) {
		t.Helper()
		if got, _ := filepath.Glob(dir + "/*"); len(got) != 2 {
			t.Errorf("two layers have %v", got)
		}
	}
	m, err := s.Prepare(ctx, "ns/2/c", top)
	look(m, err, func(dir string) {
		same(dir)
		n.stop()
		same(dir)
		n = start()
		same(dir)
	})
	m, err = s.Prepare(ctx, "ns/3/c", i.Chain(1)) // an image that ends within this one
	look(m, err, two)

	// The host is started again: one mount is gone, the other is dead.
	n.stop()
	dirs, _ := filepath.Glob(filepath.Join(mounts, "*", "rootfs"))
	if len(dirs) != 2 {
		t.Fatalf("mounts: %v", dirs)
	}
	killProcesses(t, dirs[0])
	if _, err := mountd.Unmount(ctx, dirs[1]); err != nil {
		t.Error(err)
	}
	n = start()
	m, err = s.Mounts(ctx, "ns/2/c")
	look(m, err, same)
	m, err = s.Mounts(ctx, "ns/3/c")
	look(m, err, two)

	for _, key := range []string{"ns/2/c", "ns/3/c", i.Chain(2), i.Chain(1), i.Chain(0)} {
		must(s.Remove(ctx, key))
	}
	status, err := n.client.Status(ctx, control.StatusRequest{})
	if must(err); len(status.Jobs) > 0 {
		t.Errorf("still staged: %+v", status.Jobs)
	}
	if left, _ := filepath.Glob(filepath.Join(mounts, "*")); len(left) > 0 {
		t.Errorf("left: %v", left)
	}
}

// TestContainerdUnpacks pulls where nothing can be mounted.
func TestContainerdUnpacks(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("containerd's snapshots need root")
	}
	w := newWorld(t, 5<<20, 100_000)
	file := filepath.Join(w.dir, "file")
	if err := os.WriteFile(file, nil, 0o644); err != nil {
		t.Fatal(err)
	}
	n := w.start("n0", func(o *agent.Options) { o.Mounts = filepath.Join(file, "mounts") })
	s, closes, err := snapshottertest.Dial(filepath.Join(w.dir, "n0", "agent.sock"))
	if err != nil {
		t.Fatal(err)
	}
	defer closes()
	top, err := w.pulled().Pull(t.Context(), s)
	if err != nil {
		t.Fatal(err)
	}
	var info snapshots.Info
	if info, err = s.Stat(t.Context(), top); err != nil || info.Labels["muster/mode"] != "unpacked" || !strings.Contains(info.Labels["muster/reason"], "mount") {
		t.Errorf("%v, %v", info.Labels, err)
	}
	m, err := s.Prepare(t.Context(), "ns/2/c", top)
	dir, _ := mounted(t, m, err)
	if got := sums(t, dir); len(got) < 50 {
		t.Errorf("%d files", len(got))
	}
	status, err := n.client.Status(t.Context(), control.StatusRequest{})
	if err != nil || len(status.Jobs) > 0 {
		t.Errorf("still staged: %+v, %v", slices.Clone(status.Jobs), err)
	}
}

// TestContainerdLazy refuses an image without an index, runs it once it has one, long before it is complete, and lets the registry alone when it is removed.
func TestContainerdLazy(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("containerd's snapshots need root")
	}
	w := newWorld(t, 30<<20, 100_000)
	n := w.start("n0", func(o *agent.Options) { o.Mounts, o.RequireLazy = filepath.Join(w.dir, "mounts"), true })
	s, closes, err := snapshottertest.Dial(filepath.Join(w.dir, "n0", "agent.sock"))
	if err != nil {
		t.Fatal(err)
	}
	defer closes()
	i := w.pulled()
	if err := i.Prepare(t.Context(), s, 0, ""); !errdefs.IsFailedPrecondition(err) || !strings.Contains(err.Error(), "muster index push") {
		t.Errorf("without an index: %v", err)
	}
	w.index()
	w.proxy.ResetLog()
	w.proxy.SetRate(256 << 10) // the whole image would take a minute
	top, err := i.Pull(t.Context(), s)
	if err != nil {
		t.Fatal(err)
	}
	if info, err := s.Stat(t.Context(), top); err != nil || info.Labels["muster/mode"] != "lazy" {
		t.Errorf("%v, %v", info.Labels, err)
	}
	m, err := s.Prepare(t.Context(), "ns/2/c", top)
	dir, unmount := mounted(t, m, err)
	if _, err := command(t, "sh", "-c", "cd "+dir+" && sha256sum d1/f3"); err != nil {
		t.Error(err)
	}
	if n := w.proxy.Count(registry.Match{Ref: string(w.layers[0].Digest)}); n != 1 {
		t.Errorf("a file that lies in one piece took %d requests", n)
	}
	unmount()
	for _, key := range []string{"ns/2/c", i.Chain(1), i.Chain(0)} {
		if err := s.Remove(t.Context(), key); err != nil {
			t.Fatal(err)
		}
	}
	if status, err := n.client.Status(t.Context(), control.StatusRequest{}); err != nil || len(status.Jobs) > 0 {
		t.Errorf("still staged: %+v, %v", status.Jobs, err)
	}
	got := int64(-1)
	w.until(func() bool {
		was := got
		got = w.proxy.Bytes(registry.Match{Kind: registry.Blob})
		time.Sleep(300 * time.Millisecond)
		return got == was
	})
	if got > w.size*9/10 {
		t.Errorf("%d of %d bytes were fetched", got, w.size)
	}
}

// TestContainerdTrees runs an image that lies in a tree: nothing of its layers is fetched.
func TestContainerdTrees(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("containerd's snapshots need root")
	}
	w := newWorld(t, 1<<20, 100_000)
	i := w.pulled()
	config := strings.TrimPrefix(i.Config, "sha256:")
	tree := t.TempDir()
	dir := filepath.Join(tree, ".flat", config[:2], config)
	if err := errors.Join(os.MkdirAll(dir, 0o755), os.WriteFile(filepath.Join(dir, "here"), nil, 0o644)); err != nil {
		t.Fatal(err)
	}
	w.start("n0", func(o *agent.Options) { o.Mounts, o.Trees = filepath.Join(w.dir, "mounts"), snapshotter.Trees{tree} })
	s, closes, err := snapshottertest.Dial(filepath.Join(w.dir, "n0", "agent.sock"))
	if err != nil {
		t.Fatal(err)
	}
	defer closes()
	top, err := i.Pull(t.Context(), s)
	if err != nil {
		t.Fatal(err)
	}
	m, err := s.Prepare(t.Context(), "ns/2/c", top)
	root, _ := mounted(t, m, err)
	if _, err := os.Stat(filepath.Join(root, "here")); err != nil {
		t.Error(err)
	}
	for _, l := range w.layers {
		if n := w.proxy.Count(registry.Match{Ref: string(l.Digest)}); n > 0 {
			t.Errorf("layer %s was asked for %d times", l.Digest, n)
		}
	}
}
