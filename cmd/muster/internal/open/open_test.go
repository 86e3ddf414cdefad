package open

import (
	"bytes"
	"errors"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

func newOpener(t *testing.T) Opener {
	dir, cfg := t.TempDir(), config.Default()
	t.Setenv("XDG_CONFIG_HOME", dir)
	t.Setenv("XDG_STATE_HOME", dir)
	t.Setenv("XDG_CACHE_HOME", dir)
	cfg.Store.Dir, cfg.Agent.Socket = dir+"/store", dir+"/none"
	return Opener{Config: &cfg}
}

func TestStagedOnlyNeverOpensDirectly(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for an absent node")
	}
	p, dir, nodes := newOpener(t), t.TempDir(), []string{"127.0.0.1", "127.0.0.2"}
	p.StagedOnly = true
	expect := func(step string, want error) {
		t.Helper()
		l := &launch.Launch{Job: "job", Step: step, Nodes: nodes, Self: nodes[0]}
		if _, err := p.Open(t.Context(), l, dir, image.Options{}); !errors.Is(err, want) {
			t.Fatalf("step %s: got %v, want %v", step, err, want)
		}
	}
	expect("1", jobswarm.ErrNoPeers)
	expect("1", jobswarm.ErrNoPeers) // the other node may have been late only for the first container
	expect("1", outOfStep)
	p.Config.Network.Data = []string{"absent0"} // another attempt to join would fail on this
	expect("2", nobodyCame)
	p.Config.Run.Share = false
	expect("3", sharingOff)
}

func TestMembersPreferLocalBlobs(t *testing.T) {
	p, dir, layer := newOpener(t), t.TempDir(), images.Layer(images.File("file", "content"))
	server, err := registry.Start(dir+"/registry", registry.Options{})
	must(t, err)
	defer server.Close()
	must(t, images.WriteLayout(dir+"/app", layer))
	_, err = registry.Push(t.Context(), server.Addr+"/app", dir+"/app", "")
	must(t, err)
	d := ztoc.Digest(layer.Descriptor.Digest)
	local := bytes.Repeat([]byte("x"), int(layer.Size))
	p.Apptainer = apptainer.Cache(t.TempDir())
	must(t, os.MkdirAll(p.Apptainer.Blobs(), 0o700))
	must(t, os.WriteFile(p.Apptainer.BlobPath(d), local, 0o644))
	o, err := p.WithSettings(image.Options{})
	must(t, err)
	member, err := p.memberOptions(nil, o)
	must(t, err)
	repo, err := member.Repository(server.Addr+"/app", nil)
	must(t, err)
	read := func(repo origin.Repository) []byte {
		body, err := repo.Blob(t.Context(), d, ztoc.Range{End: layer.Size})
		must(t, err)
		defer body.Close()
		b, err := io.ReadAll(body)
		must(t, err)
		return b
	}
	if !bytes.Equal(read(repo), local) {
		t.Fatal("the layer was downloaded")
	}
	repo.(fetch.Rejecter).Reject(d, ztoc.Range{}, ztoc.ErrMismatch)
	if ztoc.DigestOf(read(repo)) != d {
		t.Error("a rejected file is still used")
	}
}

// A tagRegistry has one tag, behind a proxy for faults.
type tagRegistry struct {
	t      *testing.T
	direct string
	proxy  *registry.Proxy
}

func newTagRegistry(t *testing.T) tagRegistry {
	server, err := registry.Start(t.TempDir(), registry.Options{})
	must(t, err)
	t.Cleanup(func() { server.Close() })
	proxy, err := registry.StartProxy(registry.Upstream(server.Addr))
	must(t, err)
	t.Cleanup(func() { proxy.Close() })
	return tagRegistry{t, server.Addr, proxy}
}

func (r tagRegistry) push(content string) {
	dir := r.t.TempDir() + "/app"
	must(r.t, images.WriteLayout(dir, images.Layer(images.File("file", content))))
	_, err := registry.Push(r.t.Context(), r.direct+"/app", dir, "")
	must(r.t, err)
}

// open opens the image without a launch, until the test ends. It returns nil after a failure.
func (r tagRegistry) open(p Opener) *lifecycle.Image {
	img, err := p.Open(r.t.Context(), nil, r.proxy.Addr+"/app", image.Options{})
	if err != nil {
		r.t.Error(err)
		return nil
	}
	r.t.Cleanup(func() { img.Close() })
	return img
}

func TestTagWaitsForASlowRegistry(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for a slow registry")
	}
	p, r := newOpener(t), newTagRegistry(t)
	r.push("first")
	first := r.open(p)
	r.push("second")
	r.proxy.Inject(registry.Match{Kind: registry.Manifest}, 1, registry.Delay(3*time.Second))
	if img := r.open(p); img != nil && img.Resolved.Digest == first.Resolved.Digest {
		t.Error("got the cached version")
	}
	r.proxy.Inject(registry.Match{}, 0, registry.Reset())
	p.Config.Origin.ResolvePatience = time.Second
	if _, err := p.Open(t.Context(), nil, r.proxy.Addr+"/app", image.Options{}); !errors.Is(err, origin.ErrUnreachable) {
		t.Errorf("during an outage: %v", err)
	}
}

// version opens the image for a program, and returns its digest.
func (r tagRegistry) version(p Opener, pull control.Pull) (ztoc.Digest, error) {
	p.Config.Pull, p.Config.Origin.ResolvePatience = string(pull), 200*time.Millisecond
	img, err := p.Open(r.t.Context(), new(launch.Launch), r.proxy.Addr+"/app", image.Options{})
	if err != nil {
		return "", err
	}
	return img.Resolved.Digest, img.Close()
}

func TestPullPolicies(t *testing.T) {
	p, r := newOpener(t), newTagRegistry(t)
	expect := func(pull control.Pull, want ztoc.Digest, asks bool) {
		t.Helper()
		r.proxy.ResetLog()
		got, err := r.version(p, pull)
		if requests := r.proxy.Count(registry.Match{}); got != want || (requests > 0) != asks {
			t.Errorf("%s: got %q after %d requests, want %q: %v", pull, got, requests, want, err)
		}
	}
	r.push("first")
	expect(control.PullNever, "", false)
	first, err := r.version(p, control.PullMissing)
	must(t, err)
	r.push("second")
	expect(control.PullMissing, first, false)
	expect(control.PullNever, first, false)

	p.Pulls = true
	second := r.open(p).Resolved.Digest
	p.Pulls = false
	if second == first {
		t.Error("a pull has not asked the registry")
	}
	expect(control.PullNever, second, false)
	expect(control.PullAlways, second, true)

	r.push("third")
	r.proxy.Inject(registry.Match{Kind: registry.Manifest, Method: "GET"}, 0, registry.TooMany(0))
	expect(control.PullAlways, "", true)
	expect(control.PullMissing, "", true)
	expect(control.PullNever, "", false)
}

func TestOnlyANodeWithoutARouteStartsACachedTag(t *testing.T) {
	login, r := newOpener(t), newTagRegistry(t)
	r.push("first")
	img := r.open(login)
	must(t, r.proxy.Down())
	if _, err := r.version(login, control.PullAlways); !errors.Is(err, origin.ErrUnreachable) || !strings.Contains(err.Error(), "--pull=missing") {
		t.Errorf("a node that has reached the registry: %v", err)
	}

	compute := newOpener(t)
	compute.Apptainer = apptainer.Cache(t.TempDir())
	uri, entry := "docker://"+r.proxy.Addr+"/app", apptainer.Site{}.Converted(compute.Apptainer, img.Resolved.Digest)
	must(t, os.MkdirAll(compute.Apptainer.Blobs(), 0o700))
	must(t, os.MkdirAll(compute.Apptainer.Indexes(), 0o700))
	var layer bytes.Buffer
	must(t, img.CopyLayer(t.Context(), &layer, 0))
	must(t, compute.Apptainer.PutDocument(layer.Bytes()))
	must(t, entry.PutRecord(apptainer.Record{URI: uri, Digest: img.Resolved.Digest, Image: img.Resolved}))
	entry.Remember(uri + ":latest")
	if got, err := r.version(compute, control.PullAlways); got != img.Resolved.Digest {
		t.Errorf("a node that never has: got %q, want %s: %v", got, img.Resolved.Digest, err)
	}

	must(t, r.proxy.Up())
	r.push("second")
	login.Apptainer = compute.Apptainer
	r.open(login) // as 'apptainer build' does
	must(t, r.proxy.Down())
	compute.Config.Store.Dir = t.TempDir() + "/store"
	if got, err := r.version(compute, control.PullAlways); err == nil {
		t.Errorf("%s starts after another node has fetched a newer version", got)
	}
}
