package image

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/multisha"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

// findOwnTOCs is findPublished for Options.Verified. The only published index that it takes is a layer's own table of
// contents, whose digest is in the manifest, and only after it has verified that layer.
func (f *finder) findOwnTOCs(ctx context.Context) error {
	if f.o.Trust == TrustBuilt {
		return nil
	}
	g, ctx := panics.WithContext(ctx)
	g.SetLimit(parallelPulls())
	for _, i := range f.wanted() {
		g.Go(func() error {
			l := f.layer(i)
			z, err := ownTOC(l, &blobReader{ctx: ctx, chain: f.blobs.chain, ref: l.Ref()})
			if err != nil {
				return nil // pullMissing indexes the layer, or reports why it cannot
			}
			f.o.Progress.expect(l.Digest, l.Size)
			if err := f.verifyLayer(ctx, l); err != nil {
				return fmt.Errorf("image %s: layer %s: %w", f.img.Resolved.Ref, l.Digest, err)
			}
			// Not the repository's scope, in which the file system may have been assembled from attached indexes.
			f.use(i, layerindex.Index{Ztoc: z, Scope: layerindex.Content(l.Digest)}, ModeTOC)
			return nil
		})
	}
	return g.Wait()
}

// verifyLayer fetches a whole layer and checks its digest. Corrupt data is fetched again.
func (f *finder) verifyLayer(ctx context.Context, l origin.Descriptor) error {
	src := f.blobs.source(ctx, l)
	for try := 1; ; try++ {
		stream, err := src.Open(ctx)
		if err != nil {
			return err
		}
		sum := multisha.New()
		_, err = io.Copy(sum, stream)
		_ = stream.Close()
		if err != nil {
			return err
		}
		if ztoc.DigestFromSum([sha256.Size]byte(sum.Sum(nil))) == l.Digest {
			f.o.Progress.layer(l.Digest)(l.Size)
			return nil
		}
		if err := src.Repair(ctx, try, ztoc.ErrMismatch); err != nil {
			return err
		}
	}
}
