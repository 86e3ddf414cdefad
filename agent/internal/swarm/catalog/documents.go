package catalog

import (
	"context"
	"crypto/rand"
	"sync"
	"time"

	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// Registries count manifests against their pull limits, and the tasks of an array ask for the same ones before any node has them in its
// catalog. So resolvers without a user's credentials pass them along a tree of the pull directory, as in shared.go.

// awaitDocumentRPC waits for the download with a pull ID, and returns its content.
var awaitDocumentRPC = peer.Question[string, []byte]{Name: "AwaitDocument", MaxAnswer: 2 * maxKeptDocument}

// maxKeptDocument bounds the memory of a document. Manifests and configurations are far smaller.
const maxKeptDocument = 1 << 20

type document struct {
	done    chan struct{}
	content []byte // nil after a failure
}

// Document calls obtain with what an earlier resolver has downloaded under a name, or with nil. obtain must verify that, and returns the
// content for later resolvers.
func (s *Search) Document(ctx context.Context, name string, obtain func(earlier []byte) []byte) {
	c := s.c
	if len(s.job.Hosts) > 1 || len(s.job.Secret) > 0 || c.Node.Gossip() == nil {
		obtain(nil)
		return
	}
	id, first := rand.Text(), &document{done: make(chan struct{})}
	publish := sync.OnceFunc(func() { close(first.done) })
	defer publish()
	c.documents.Put(id, first, time.Minute)
	first.content = s.earlierDocument(ctx, id, ztoc.DigestOf([]byte("document "+name)))
	if len(first.content) > 0 { // later resolvers verify it themselves, and need not wait until this one has
		publish()
	}
	content := obtain(first.content)
	if len(content) > 0 && len(content) <= maxKeptDocument {
		c.documents.Put(id, &document{first.done, content}, time.Minute)
	}
}

func (s *Search) earlierDocument(ctx context.Context, id string, key ztoc.Digest) []byte {
	n := s.c.Node
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	giveUp := time.AfterFunc(n.Timeout/10, cancel)
	defer giveUp.Stop()
	pulls := s.earlierPulls(ctx, id, key)
	giveUp.Reset(3 * n.Timeout) // a token, an index, a manifest and a configuration are fetched in turn
	for _, p := range pulls {
		if content, err := askEarlier(ctx, s, p.Node, awaitDocumentRPC, p.ID); err == nil {
			return content
		}
	}
	return nil
}

func (c *Catalog) handleAwaitDocument(ctx context.Context, _, id string) ([]byte, error) {
	d, ok := c.documents.Get(id)
	if !ok {
		return nil, peer.ErrNotHere
	}
	if err := await.Chan(ctx, d.done); err != nil {
		return nil, err
	}
	if verified, ok := c.documents.Get(id); ok {
		d = verified
	}
	return d.content, nil
}
