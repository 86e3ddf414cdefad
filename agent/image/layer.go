package image

import (
	"context"
	"fmt"
	"io"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/multisha"
	"github.com/muster-hpc/muster/ztoc"
)

// CopyLayer writes a layer as the registry has it, and caches it on the way. It fails if the digest does not match.
func (im *Image) CopyLayer(ctx context.Context, w io.Writer, layer int) error {
	ref := im.Resolved.Layers[layer].Ref()
	r, err := im.blobs.chain.Stream(ctx, ref)
	if err != nil {
		return err
	}
	defer r.Close()
	sum := multisha.New()
	if _, err := io.CopyBuffer(io.MultiWriter(w, sum), r, make([]byte, 1<<20)); err != nil {
		return err
	}
	if fmt.Sprintf("%x", sum.Sum(nil)) != ref.Digest.Hex() {
		return fmt.Errorf("layer %s: %w", ref.Digest, fetch.ErrWrong)
	}
	return nil
}

// requireRoom reserves the layers before any of them is fetched, if Options.RequireRoom is set.
func (o Options) requireRoom(img origin.Image) (*store.Reservation, error) {
	if !o.RequireRoom {
		return nil, nil
	}
	var refs []ztoc.BlobRef
	for _, l := range img.Layers {
		refs = append(refs, l.Ref())
	}
	room, err := o.Store.Reserve(refs)
	return room, named(img.Ref, err)
}
