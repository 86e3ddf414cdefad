package indexer

import (
	"context"
	"io"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

// Digest computes the file digests of a cached layer on one core, unless it has them or needs none. pace is called
// before each read. It fails if a part of the layer is missing.
func (x *Indexer) Digest(ctx context.Context, l origin.Descriptor, pace func(context.Context, int64)) error {
	if l.Size < layerindex.MinDigested || l.Content.Format != 0 || x.store.HasDigests(l.Digest, layerindex.Trusted) {
		return nil
	}
	if x.Cache.Store.Present(l.Ref()) < l.Size { // opening it would create it
		return io.ErrUnexpectedEOF
	}
	_, err := x.builder(1).Index(ctx, l, layerindex.Source{Open: func(ctx context.Context) (io.ReadCloser, error) {
		body, err := x.Cache.Section(l.Ref(), ztoc.Range{End: l.Size})
		return &pacedReader{await.Reader(ctx, body), ctx, pace}, err
	}})
	return err
}

// A pacedReader reads within the node's budget.
type pacedReader struct {
	io.ReadCloser
	ctx  context.Context
	pace func(context.Context, int64)
}

func (r *pacedReader) Read(p []byte) (int, error) {
	r.pace(r.ctx, int64(len(p)))
	return r.ReadCloser.Read(p)
}
