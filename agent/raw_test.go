package agent_test

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

// model writes a directory with two shards and a small file, and makes it the world's image.
func (w *world) model(shard int) map[string][]byte {
	files := map[string][]byte{"config.json": []byte("{}"), "a b.safetensors": make([]byte, shard), "sub/c.bin": make([]byte, shard+1)}
	random := rand.NewChaCha8([32]byte{})
	w.image, w.size = filepath.Join(w.dir, "model"), int64(2*shard)
	for name, data := range files {
		if len(data) >= shard {
			_, _ = random.Read(data)
		}
		path := filepath.Join(w.image, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, data, 0o644)); err != nil {
			w.t.Fatal(err)
		}
	}
	return files
}

func throughFUSE(t *testing.T, path string) bool {
	t.Helper()
	var fs unix.Statfs_t
	if err := unix.Statfs(path, &fs); err != nil {
		t.Fatal(err)
	}
	return fs.Type == unix.FUSE_SUPER_MAGIC
}

func TestCompleteModelIsReadWithoutFUSE(t *testing.T) {
	t.Setenv(lazyfs.CompatVariable, string(lazyfs.Compat514))
	w := newWorld(t)
	files := w.model(lazyfs.MinBacking)
	mounts := filepath.Join(w.dir, "mounts")
	n := w.start("n0", func(o *agent.Options) { o.Mounts, o.Spare = mounts, time.Minute })
	cached := func() string {
		paths, _ := filepath.Glob(fmt.Sprint(n.store.Dir(), "/files/plain/*-", lazyfs.MinBacking))
		if len(paths) != 1 {
			t.Fatalf("cached as %v", paths)
		}
		return paths[0]
	}
	job := func(name string, ready control.Ready, bound bool) {
		t.Helper()
		r := w.stage(n, 1, func(q *control.StageRequest) { q.Job, q.Ready, q.NoMount = name, ready, false })
		if r.Failed > 0 {
			t.Fatal(r.Hosts[0].Error)
		}
		defer w.unstage(n, name)
		for file, want := range files {
			path := filepath.Join(r.Hosts[0].Mount, file)
			if got, err := os.ReadFile(path); err != nil || !bytes.Equal(got, want) {
				t.Errorf("%s job: %s differs: %v", name, file, err)
			}
			if bound && throughFUSE(t, path) != (file == "config.json") {
				t.Errorf("%s job: %s is read through FUSE: %v", name, file, throughFUSE(t, path))
			}
			if err := os.WriteFile(path, nil, 0); !errors.Is(err, unix.EROFS) {
				t.Fatalf("%s job: writing to %s: %v", name, file, err)
			}
			source, _ := os.Stat(filepath.Join(w.image, file))
			if shown, err := os.Stat(path); err != nil || !shown.ModTime().Equal(source.ModTime()) {
				t.Errorf("%s job: %s has another time: %v", name, file, err)
			}
		}
		w.until(func() bool { return w.jobs(n)[0].State.Ready == control.Complete })
	}
	job("first", control.Complete, true)
	job("second", control.Mounted, true)
	if err := os.WriteFile(cached(), make([]byte, lazyfs.MinBacking), 0); err != nil {
		t.Fatal(err)
	}
	job("after damage", control.Mounted, false)
	job("after the repair", control.Mounted, true)
	if u, err := n.store.Usage(); err != nil || float64(u.Used) > 1.05*float64(w.size) {
		t.Errorf("the cache takes %d bytes for %d: %v", u.Used, w.size, err)
	}
	n.stop()
	if table, _ := os.ReadFile("/proc/self/mountinfo"); strings.Contains(string(table), w.dir) {
		t.Errorf("mounts are left:\n%s", table)
	}
}

// Verification takes no time here, so it would finish before the blob has become a plain file.
func TestModelVerifiedEarlierIsReadWithoutFUSE(t *testing.T) {
	t.Setenv(lazyfs.CompatVariable, string(lazyfs.Compat514))
	w := &rebuilt{world: newWorld(t)}
	layer := w.pushModel(lazyfs.MinBacking)
	n := w.start("n0", func(o *agent.Options) { o.Mounts = filepath.Join(w.dir, "mounts") })

	other, err := store.Open(n.store.Dir(), store.Options{})
	w.must(err)
	defer other.Close()
	held, err := other.Blob(layer) // which keeps it from becoming one
	w.must(err)
	if r := w.stage(n, 1, nil); r.Failed > 0 {
		t.Fatal(r.Hosts[0].Error)
	}
	w.must(held.Close())

	r := w.stage(n, 1, func(q *control.StageRequest) { q.Job, q.NoMount = "job", false })
	defer w.unstage(n, "job")
	files, _ := filepath.Glob(filepath.Join(r.Hosts[0].Mount, "*.gguf"))
	if r.Failed > 0 || len(files) != 1 {
		t.Fatalf("files %v: %s", files, r.Hosts[0].Error)
	}
	if throughFUSE(t, files[0]) {
		t.Errorf("%s is read through FUSE", files[0])
	}
}

func TestLargeNodesUseSeveralStreams(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(8))
	w := newWorld(t)
	files := w.model(64 << 20)
	nodes := w.swarm(2, func(_ int, o *agent.Options) { o.Mounts = filepath.Join(w.dir, "mounts", o.Name) })
	r := w.stage(nodes[0], 2, func(q *control.StageRequest) { q.Job, q.NoMount = "job", false })
	defer w.unstage(nodes[0], "job")
	if r.Failed > 0 || float64(r.Bytes.Origin) > 1.05*float64(w.size) || float64(r.Bytes.Peer) > 1.05*float64(w.size) {
		t.Fatalf("%d failed; bytes of %d: %+v", r.Failed, w.size, r.Bytes)
	}
	for _, h := range r.Hosts {
		if h.Bytes.PeerRequests < 2 {
			t.Errorf("%s opened %d streams", h.Host, h.Bytes.PeerRequests)
		}
		for file, want := range files {
			if got, err := os.ReadFile(filepath.Join(h.Mount, file)); err != nil || !bytes.Equal(got, want) {
				t.Errorf("%s on %s differs: %v", file, h.Host, err)
			}
		}
	}
}

// pushModel makes an artifact with one file the world's image, and returns its layer.
func (w *rebuilt) pushModel(size int) ztoc.BlobRef {
	content := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(content)
	layout := filepath.Join(w.dir, "artifact")
	w.must(images.WriteArtifact(layout,
		images.ArtifactLayer{MediaType: "application/vnd.oci.empty.v1+json", Content: strings.NewReader("{}")},
		images.ArtifactLayer{MediaType: "application/vnd.ollama.image.model", Content: bytes.NewReader(content)}))
	_, err := registry.Push(w.t.Context(), w.direct, layout, "")
	w.must(err)
	return ztoc.BlobRef{Digest: ztoc.DigestOf(content), Size: int64(size)}
}

func TestCorruptSegmentOfAModelIsRepaired(t *testing.T) {
	w := &rebuilt{world: newWorld(t)}
	layer := w.pushModel(17 << 20)
	w.attachIndex()
	nodes := w.swarm(2, nil)

	w.proxy.Inject(registry.Match{Kind: registry.Blob, Ref: string(layer.Digest)}, 1, registry.FlipAt(1000))
	if r := w.stage(nodes[0], 2, nil); r.Failed > 0 {
		t.Fatalf("%+v", r.Hosts)
	}
	for _, n := range nodes {
		b, err := n.store.Blob(layer)
		w.must(err)
		w.must(errors.Join(b.Verify(t.Context()), b.Close()))
	}
}
