package agent_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/memnet"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// imageFile makes a squashfs of incompressible data the world's image, and returns its content.
func (w *world) imageFile(size int) []byte {
	if testing.Short() {
		w.t.Skip("needs mksquashfs")
	}
	data, root := make([]byte, size), w.t.TempDir()
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	w.image = filepath.Join(w.dir, "app.sqsh")
	err := os.WriteFile(root+"/data", data, 0o644)
	if err == nil {
		err = exec.CommandContext(w.t.Context(), "mksquashfs", root, w.image, "-noD", "-mem", "64M").Run()
	}
	content, readErr := os.ReadFile(w.image)
	if err := errors.Join(err, readErr); err != nil {
		w.t.Fatal(err)
	}
	return content
}

// fileLayer returns the layer of the image file that a node has staged.
func (w *world) fileLayer(n *node, r *control.Report) ztoc.BlobRef {
	ref, _ := origin.ParseReference(w.image)
	img, err := image.Cached(n.store, ref.WithDigest(r.Digest), "")
	if err != nil || r.Failed > 0 {
		w.t.Fatalf("%d nodes failed: %v", r.Failed, err)
	}
	return img.Layers[0].Ref()
}

func (w *world) readLayer(n *node, r *control.Report, layer ztoc.BlobRef) ([]byte, error) {
	id := resolve.Request{Job: r.Job, Image: w.image, UID: uint32(os.Geteuid())}.ID()
	body, err := n.client.Read(w.t.Context(), control.ReadRequest{Job: id, Blob: layer, Range: ztoc.Range{End: layer.Size}})
	if err != nil {
		return nil, err
	}
	defer body.Close()
	return io.ReadAll(body)
}

func TestSeedsReadTheirSharesOfAnImageFile(t *testing.T) {
	for _, where := range []string{"file system", "web server"} {
		t.Run(where, func(t *testing.T) {
			w := newWorld(t)
			content := w.imageFile(40 << 20)
			if where == "web server" {
				server := httptest.NewServer(http.FileServer(http.Dir(w.dir)))
				t.Cleanup(server.Close)
				w.image = server.URL + "/app.sqsh"
			}
			nodes := w.swarm(4, patient)
			r := w.stage(nodes[0], 4, func(q *control.StageRequest) { q.Job = "first" })
			layer, size := w.fileLayer(nodes[0], r), int64(len(content))
			if builtIndex([]control.Report{*r}) {
				t.Error("the mounts would have waited for a node to read the file")
			}
			if r.Bytes.Origin < size || r.Bytes.Origin > size*11/10 {
				t.Errorf("the job read %d bytes of a file of %d", r.Bytes.Origin, size)
			}
			for i, n := range nodes {
				if r.Hosts[i].Bytes.Origin > size*3/4 {
					t.Errorf("%s read %d of the %d bytes", n.name, r.Hosts[i].Bytes.Origin, size)
				}
				if got, err := w.readLayer(n, r, layer); err != nil || !bytes.Equal(got, content) {
					t.Errorf("%s has other bytes than the file: %v", n.name, err)
				}
			}
			if r := w.stage(nodes[0], 4, func(q *control.StageRequest) { q.Job = "second" }); r.Failed > 0 || r.Bytes.Origin > size/100 {
				t.Errorf("the second job read %d bytes, and failed on %d nodes", r.Bytes.Origin, r.Failed)
			}
		})
	}
}

func TestImageFileIsHashedIfPeersAreNotTrusted(t *testing.T) {
	w := newWorld(t)
	content := w.imageFile(1 << 20)
	n := w.swarm(2, func(_ int, o *agent.Options) { o.Trust = agent.TrustSelf })[0]
	if layer := w.fileLayer(n, w.stage(n, 2, nil)); layer.Digest != ztoc.DigestOf(content) {
		t.Errorf("its layer is %s", layer.Digest)
	}
}

func TestJobNeverMixesVersionsOfAnImageFile(t *testing.T) {
	for name, wantError := range map[string]bool{"replaced": false, "overwritten": true} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			content := w.imageFile(1 << 20)
			n := w.swarm(1, nil)[0]
			r := w.stage(n, 1, func(q *control.StageRequest) { q.Job = "first" })
			layer := w.fileLayer(n, r)

			was, _ := os.Stat(w.image)
			other := bytes.Clone(content)
			other[len(other)/2]++
			if name == "replaced" {
				_ = os.Remove(w.image)
			}
			cached, err := n.store.Blob(layer)
			if err := errors.Join(err, os.WriteFile(w.image, other, 0o644), os.Chtimes(w.image, was.ModTime(), was.ModTime())); err != nil {
				t.Fatal(err)
			}
			defer cached.Close()
			cached.Drop(ztoc.Range{End: layer.Size})

			got, err := w.readLayer(n, r, layer)
			if wantError && (err == nil || !strings.Contains(err.Error(), "changed")) || !wantError && !bytes.Equal(got, content) {
				t.Errorf("read %d bytes: %v", len(got), err)
			}
			next := w.stage(n, 1, func(q *control.StageRequest) { q.Job = "next" })
			if got, err := w.readLayer(n, next, w.fileLayer(n, next)); !bytes.Equal(got, other) {
				t.Errorf("the next job did not get the new version: %v", err)
			}
		})
	}
}

func TestJobOnAnotherNodeGetsAFileFromItsHolder(t *testing.T) {
	for kind, create := range map[string]func(*world){
		"image file": func(w *world) { w.imageFile(32 << 20) },
		"directory":  func(w *world) { w.model(16 << 20) },
	} {
		t.Run(kind, func(t *testing.T) {
			w := newWorld(t)
			create(w)
			nodes := w.mirrors(2, patient)
			q := control.StageRequest{Job: "first", Ready: control.Complete, NoMount: true, UID: -1}
			w.prologs(nodes[:1], q)
			w.awaitListed(nodes[1], nodes[0])
			q.Job = "second"
			if read := w.prologs(nodes[1:], q)[0].Hosts[0].Bytes.Origin; read > 1<<20 {
				t.Errorf("the second job read %d bytes from the file system", read)
			}
		})
	}
}

func TestHolderOfAFileMayBeSlowerThanTheFileSystem(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		w := newWorld(t)
		w.imageFile(16 << 20)
		nodes := w.mirrors(2, patient)
		q := control.StageRequest{Job: "first", Ready: control.Complete, NoMount: true, UID: -1}
		w.prologs(nodes[:1], q)
		w.awaitListed(nodes[1], nodes[0])
		w.links.Host("n0").SetLink(memnet.Link{Rate: 100 << 20, ConnRate: 3 << 20})
		q.Job = "second"
		if read := w.prologs(nodes[1:], q)[0].Hosts[0].Bytes.Origin; read > 1<<20 {
			t.Errorf("the second job read %d bytes from the file system", read)
		}
	})
}

func TestArrayReadsAFileOnce(t *testing.T) {
	w := newWorld(t)
	size := int64(len(w.imageFile(32 << 20)))
	nodes := w.mirrors(4, patient)
	var read atomic.Int64
	var tasks sync.WaitGroup
	for i := range 2 * len(nodes) {
		tasks.Go(func() {
			q := control.StageRequest{Job: fmt.Sprint("task", i), Ready: control.Complete, NoMount: true, UID: -1}
			read.Add(w.prologs(nodes[i/2:i/2+1], q)[0].Hosts[0].Bytes.Origin)
		})
	}
	tasks.Wait()
	if got := read.Load(); got < size || got > size*12/10 {
		t.Errorf("the tasks read %d bytes of a file of %d", got, size)
	}
}

func TestArrayOfTwoNodeTasksReadsAFileOnce(t *testing.T) {
	w := newWorld(t)
	size := int64(len(w.imageFile(32 << 20)))
	nodes := w.mirrors(6, patient)
	var read atomic.Int64
	var tasks sync.WaitGroup
	for pair := range slices.Chunk(nodes, 2) {
		tasks.Go(func() {
			q := control.StageRequest{Job: "task-" + pair[0].name, Ready: control.Complete, NoMount: true, UID: -1}
			for _, r := range w.prologs(pair, q) {
				read.Add(r.Hosts[0].Bytes.Origin)
			}
		})
	}
	tasks.Wait()
	if got := read.Load(); got < size || got > size*12/10 {
		t.Errorf("the tasks read %d bytes of a file of %d", got, size)
	}
}

func TestTokenForAFileNeedsTheUsersPermission(t *testing.T) {
	w := newWorld(t)
	w.imageFile(1 << 20)
	w.must(os.Chmod(w.image, 0o600))
	ref := w.image + "@" + string(w.stage(w.swarm(1, patient)[0], 1, nil).Digest)
	type fields = map[string]any
	client := w.rogue("other").client
	for _, c := range []struct {
		user fields
		want error
	}{
		{fields{"UID": os.Geteuid(), "GID": os.Getegid()}, nil},
		{fields{"UID": 4711, "GID": 4711}, peer.ErrDenied},
		{nil, peer.ErrDenied},
	} {
		authorize := peer.Question[fields, []byte]{Name: "Authorize"}
		_, err := peer.Ask(t.Context(), client, peer.Host{Name: "n0", Addr: "n0:1"}, authorize, fields{"ref": ref, "user": c.user})
		if !errors.Is(err, c.want) {
			t.Errorf("user %v: got %v, want %v", c.user, err, c.want)
		}
	}
}

func TestJobIsToldWhenChmodCostsAnotherRead(t *testing.T) {
	w := newWorld(t)
	w.imageFile(8 << 20)
	nodes := w.mirrors(1, patient)
	for job, wantSentence := range []bool{false, false, true, false} {
		if wantSentence {
			if err := os.Chmod(w.image, 0o755); err != nil {
				t.Fatal(err)
			}
		}
		q := control.StageRequest{Job: fmt.Sprint("job", job), Ready: control.Complete, NoMount: true, UID: -1}
		got := w.prologs(nodes, q)[0].Hosts[0].Fallback
		if strings.Contains(got, "do not chmod") != wantSentence {
			t.Errorf("job %d was told %q", job, got)
		}
	}
}
