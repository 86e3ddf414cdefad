package client

import (
	"context"
	"errors"
	"io"
	"log/slog"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/reuse"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// copyDonors caches a grant's reuse plan under a name, with the donors' indexes. Without them the image is read from its
// own layers.
func (l *Lease) copyDonors(ctx context.Context, g grant, st *store.Store, name string) {
	if g.Reuse == nil {
		return
	}
	plan, err := reuse.Decode(g.Reuse)
	for i := 0; err == nil && i < len(plan.Donors); i++ {
		donor := plan.Donors[i]
		l.donors = append(l.donors, donor.Blob.Digest)
		layer, scope := origin.Descriptor{Digest: donor.Blob.Digest, Size: donor.Blob.Size}, layerindex.Content(g.Indexes[donor.Blob.Digest].Digest)
		if !layerindex.In(st).Has(layer.Digest, scope) {
			err = l.fetchIndex(ctx, g, layer, layerindex.In(st), scope)
		}
	}
	if err == nil {
		err = reuse.Save(st, name, g.Reuse)
	}
	if err != nil {
		slog.Debug("not reusing an earlier version's files", "cause", err)
	}
}

var errDonorGone = errors.New("without the node's agent, an earlier version's layer is not fetched")

// donorBlob reads a donor through the agent. A failure says nothing about the agent, and is not retried: the image has its
// own layers.
func (b leasedBlobs) donorBlob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	t := b.l.current()
	if t.job == "" {
		return nil, errDonorGone
	}
	t.end = func(error) {}
	return t.read(ctx, func(ctx context.Context) (io.ReadCloser, error) { return b.source(t).Blob(ctx, d, r) })
}
