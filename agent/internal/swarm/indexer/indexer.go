// Package indexer obtains the layer indexes (zTOCs) that a mount needs.
//
//  1. An index that is cached, or that the resolver found attached to the image, is used as it is.
//  2. Otherwise one node of the job builds it while the layer arrives, and signs it. It is relayed down a tree of its
//     own (relay.go). If that node fails or stalls (overdue.go), a second one builds it, and after that each node
//     for itself.
//  3. An index decides what a mount shows, and no digest in the image covers it. A peer's index is therefore valid for
//     one job only, until a second node has built the same one (confirm.go).
package indexer

import (
	"context"
	"io"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/transfer"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// Trust is the policy for indexes built by peers. agent.Trust documents the values.
type Trust string

const (
	TrustBuilder Trust = "builder"
	TrustTwo     Trust = "two"
	TrustSelf    Trust = "self"
)

// Options configure an Indexer.
type Options struct {
	Node      *cluster.Node
	Cache     *blob.Cache
	Transfers *transfer.Service
	Trust     Trust
	Image     image.Options // the node's store and index settings
}

// An Indexer builds and serves layer indexes within the node's CPU budget.
type Indexer struct {
	Options
	store layerindex.Store
	slots *semaphore.Weighted
	sets  sync.Map // *transfer.Session → *Set

	advanced atomic.Pointer[time.Time] // when a build last made progress
}

// New registers the index RPCs.
func New(o Options) *Indexer {
	x := &Indexer{Options: o, store: layerindex.In(o.Cache.Store), slots: semaphore.NewWeighted(int64(Workers()))}
	peer.Handle(o.Node.Server, indexRPC, x.handleIndex)
	peer.Handle(o.Node.Server, progressRPC, x.handleProgress)
	return x
}

// Workers limits both the layers that are indexed at once and the cores for one layer. Each takes at least workerBytes, which is
// most of an agent's memory.
func Workers() int { return min(runtime.GOMAXPROCS(0), layerindex.MaxWorkers()) }

// Reserve takes n of the Workers slots.
func (x *Indexer) Reserve(ctx context.Context, n int) (release func(), err error) {
	if err := x.slots.Acquire(ctx, int64(n)); err != nil {
		return nil, err
	}
	countWorkers(n)
	return func() {
		countWorkers(-n)
		x.slots.Release(int64(n))
	}, nil
}

// statement is what a builder signs, so that relays can change neither the index nor its author. The text is part of
// the protocol.
func statement(layer, index ztoc.Digest) []byte {
	return []byte("the table of " + layer + " is " + index)
}

func (x *Indexer) sign(layer ztoc.Digest, index ztoc.BlobRef) (peer.ZtocAnswer, error) {
	signature, err := x.Node.Client.Sign(statement(layer, index.Digest))
	return peer.ZtocAnswer{Ref: index, Builder: x.Node.Name, Signature: signature}, err
}

// builder returns the index builder with this node's settings.
func (x *Indexer) builder(cores int) layerindex.Builder {
	return layerindex.Builder{
		Cache: x.Cache.Store, SpanSize: x.Image.SpanSize, Tool: x.Image.Tool, Cores: cores, Log: x.Node.Log.Logger,
		Progress: func(_, _ int64) { x.advance() },
	}
}

// arriving returns a layer that a session is transferring as the input of a builder.
func arriving(ctx context.Context, h *blob.Handle) layerindex.Source {
	return layerindex.Source{
		Open: func(ctx context.Context) (io.ReadCloser, error) { return io.NopCloser(h.Reader(ctx)), nil },
		At:   h.Reader(ctx).(io.ReaderAt),
	}
}

// publish packs an index that this node has built, and signs it.
func (x *Indexer) publish(z *ztoc.Ztoc) (peer.ZtocAnswer, []byte, error) {
	packed, err := ztoc.Pack(z)
	if err != nil {
		return peer.ZtocAnswer{}, nil, err
	}
	a, err := x.sign(z.Blob, ztoc.BlobRef{Digest: ztoc.DigestOf(packed), Size: int64(len(packed))})
	return a, packed, err
}
