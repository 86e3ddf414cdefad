package resolve

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// IndexCached gives a layer that is complete on this node a trusted index and file digests, unless it has both. The work
// goes on after ctx has ended.
func (r *Resolver) IndexCached(ctx context.Context, l origin.Descriptor) error {
	st := r.Image.Store
	if indexes := layerindex.In(st); indexes.Has(l.Digest, layerindex.Trusted) && indexes.HasDigests(l.Digest, layerindex.Trusted) {
		return nil
	}
	if st.Present(l.Ref()) < l.Size {
		return errors.New("the layer is not cached")
	}
	failure, err := r.indexing.Do(ctx, l.Ref(), func() (failure error, ttl time.Duration, _ error) {
		const retryAfter = time.Hour // a layer without seek points would fail again
		if err := r.buildIndex(l); err != nil {
			return err, retryAfter, nil
		}
		return nil, 0, nil
	})
	return errors.Join(failure, err)
}

func (r *Resolver) buildIndex(l origin.Descriptor) error {
	st := r.Image.Store
	b := layerindex.Builder{Cache: st, SpanSize: r.Image.SpanSize, Tool: r.Image.Tool, Cores: 2, Log: r.Node.Log.Logger}
	z, err := b.Index(r.ctx, l, layerindex.Source{Open: func(ctx context.Context) (io.ReadCloser, error) {
		body, err := r.Catalog.Cache.Section(l.Ref(), ztoc.Range{End: l.Size})
		return &pacedReader{body, ctx, r.Pace}, err
	}})
	if err != nil || layerindex.In(st).Has(l.Digest, layerindex.Trusted) {
		return err
	}
	packed, err := ztoc.Pack(z)
	if err != nil {
		return err
	}
	return layerindex.In(st).Put(l, layerindex.Trusted, packed)
}

// A pacedReader reads within the node's budget, until a context ends.
type pacedReader struct {
	io.ReadCloser
	ctx  context.Context
	pace func(context.Context, int64)
}

func (r *pacedReader) Read(p []byte) (int, error) {
	r.pace(r.ctx, int64(len(p)))
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	return r.ReadCloser.Read(p)
}
