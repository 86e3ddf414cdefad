package authz_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/nodetest"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

const home, elsewhere = "home.example", "elsewhere.example"

var (
	content = bytes.Repeat([]byte("a private layer "), 1024)
	layer   = ztoc.BlobRef{Digest: ztoc.DigestOf(content), Size: int64(len(content))}
)

// holder returns a node that has cached the layer from the registry home.
func holder(t *testing.T, public bool) (n *nodetest.Node, h *blob.Handle) {
	nodetest.Start(t, peer.NewMemory(), func(node *nodetest.Node) { n = node }, "holder")
	n.Hold(home, content, public)
	h, err := n.Cache.Open(layer)
	nodetest.Check(t, err)
	t.Cleanup(func() { h.Close() })
	return n, h
}

func specOf(registry string, b ztoc.BlobRef) *planner.JobSpec {
	return &planner.JobSpec{
		Job: "job", Image: registry + "/app:1", Blobs: []planner.Blob{{BlobRef: b, Kind: planner.Layer}},
		Hosts: []planner.Host{{Name: "a"}, {Name: "reader"}, {Name: "c"}},
	}
}

func TestWhichPeerIsServed(t *testing.T) {
	token := func(signer, registry string, b ztoc.BlobRef, node int) []byte {
		spec := specOf(registry, b)
		nodetest.Start(t, peer.NewMemory(), func(n *nodetest.Node) { nodetest.Check(t, authz.Sign(n.Client, spec, false)) }, signer)
		return authz.TokenFor(spec, node)
	}
	private, _ := holder(t, false)
	public, _ := holder(t, true)
	for name, tc := range map[string]struct {
		token []byte
		want  error
	}{
		"valid token":      {token("a", home, layer, 1), nil},
		"no token":         {nil, peer.ErrDenied},
		"truncated":        {token("a", home, layer, 1)[:50], peer.ErrDenied},
		"self-signed":      {token("reader", home, layer, 1), peer.ErrDenied},
		"another node's":   {token("a", home, layer, 2), peer.ErrDenied},
		"another layer":    {token("a", home, ztoc.BlobRef{Digest: ztoc.DigestOf(nil)}, 1), peer.ErrDenied},
		"another registry": {token("a", elsewhere, layer, 1), peer.ErrDenied},
	} {
		reader := peer.Asker{Name: "reader", Hello: peer.Hello{Grant: tc.token}}
		if err := private.Authz.MayServe(t.Context(), reader, nil, layer); !errors.Is(err, tc.want) {
			t.Errorf("%s: got %v, want %v", name, err, tc.want)
		}
		if err := public.Authz.MayServe(t.Context(), reader, nil, layer); err != nil {
			t.Errorf("%s, public layer: %v", name, err)
		}
	}
}

// Two jobs have begun to download a layer, so neither owns it, and there is nothing to sample yet.
func TestPeerWithTokenDoesNotWaitForFirstBytes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n *nodetest.Node
		nodetest.Start(t, peer.NewMemory(), func(node *nodetest.Node) { n = node }, "a")
		h, err := n.Cache.Open(layer)
		nodetest.Check(t, err)
		defer h.Close()
		other := n.Authz.Begin(h, home)
		defer other.End()
		client := authz.Client{Origin: fakeRegistry{content: content}}
		j := n.Authz.NewJob(t.Context(), specOf(home, layer), []*blob.Handle{h}, false, func() authz.Client { return client })
		j.Begin(nil)
		defer j.Close()
		defer j.End()
		signed := specOf(home, layer)
		nodetest.Check(t, authz.Sign(n.Client, signed, false))

		for name, valid := range map[string]bool{"reader": true, "c": false} {
			asker := peer.Asker{Name: name, Hello: peer.Hello{Priority: ztoc.Prefetch, Grant: authz.TokenFor(signed, 1)}}
			began := time.Now()
			err := n.Authz.MayServe(t.Context(), asker, j, layer)
			served, atOnce := err == nil, time.Since(began) == 0
			if served != valid || atOnce != valid {
				t.Errorf("%s: %v after %v", name, err, time.Since(began))
			}
		}
	})
}

type fakeRegistry struct {
	content []byte
	err     error
}

func (f fakeRegistry) Blob(_ context.Context, _ ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	return io.NopCloser(io.NewSectionReader(bytes.NewReader(f.content), r.Start, r.Len())), f.err
}

// A job's registry lists a layer that was cached from another registry. An outage is never reported as a denial.
func TestChallenge(t *testing.T) {
	for name, tc := range map[string]struct {
		registry fakeRegistry
		forPeer  error
		denied   bool
	}{
		"same bytes":  {fakeRegistry{content: content}, nil, false},
		"other bytes": {fakeRegistry{content: make([]byte, len(content))}, peer.ErrDenied, true},
		"no access":   {fakeRegistry{err: origin.ErrUnauthorized}, peer.ErrDenied, true},
		"outage":      {fakeRegistry{err: origin.ErrUnreachable}, peer.ErrNotHere, false},
	} {
		t.Run(name, func(t *testing.T) {
			n, h := holder(t, false)
			client := authz.Client{Origin: tc.registry, ID: "user"}
			j := n.Authz.NewJob(t.Context(), specOf(elsewhere, layer), []*blob.Handle{h}, false, func() authz.Client { return client })
			j.Begin(nil)
			defer j.Close()
			defer j.End()
			allowed := tc.forPeer == nil

			err := j.MayRead(t.Context(), 1000, func(context.Context, int) error { return nil })
			e, ok := errors.AsType[*control.Error](err)
			if denied := ok && e.Code == control.CodeUnauthorized; denied != tc.denied || (err == nil) != allowed {
				t.Errorf("the job's user: %v", err)
			}
			if err := n.Authz.MayServe(t.Context(), peer.Asker{Name: "reader"}, j, layer); !errors.Is(err, tc.forPeer) {
				t.Errorf("a node of the job: %v", err)
			}
			lease := n.Authz.Begin(h, elsewhere)
			defer lease.End()
			if err := lease.Admit(t.Context(), client); authz.Refused(err) != tc.denied || lease.Admitted(client) != allowed {
				t.Errorf("a mirror client: %v", err)
			}
			if lease.Admitted(authz.Client{ID: "other"}) {
				t.Error("another client is admitted without a challenge")
			}
		})
	}
}

func TestDecisionsSurviveARestart(t *testing.T) {
	n, _ := holder(t, true)
	private, public := "127.0.0.1:1/private@"+string(layer.Digest), "127.0.0.1:1/public@"+string(layer.Digest)
	n.Authz.AllowImage(private, 1000, false)
	n.Authz.AllowImage(public, 1000, true)
	z := authz.New(n.Node, n.Cache)
	if !z.ImageAllowed(private, 1000) || z.ImageAllowed(private, 1001) || z.ImagePublic(private) {
		t.Error("the private image is not allowed to exactly its user")
	}
	if !z.ImageAllowed(public, 1001) || !z.ImagePublic(public) || !z.IsPublic(layer.Digest) {
		t.Error("the public image is no longer public")
	}
}
