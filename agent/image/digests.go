package image

import (
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// fetchDigests caches the file digests that an attached index has of a layer, unless the cached ones were read from the
// same blob. They only save transfers, so failing is not an error. It returns the bytes that it fetched.
func (o Options) fetchDigests(ctx context.Context, ix *foundIndex, img origin.Image, layer ztoc.Digest) int64 {
	t, ok := ix.digests[layer]
	if !ok {
		return 0
	}
	indexes, scope := layerindex.In(o.Store), o.Trust.Scope(img)
	record, source := scope.DigestsSourceFile(layer), fmt.Sprint(t.blob.Digest, t.at)
	if indexes.HasDigests(layer, scope) && fileContains(o.Store, record, source) {
		return 0
	}
	b, err := t.read(ctx, ix, o.Repo)
	if err == nil {
		err = indexes.PutDigests(layer, scope, b)
	}
	if err == nil {
		_ = o.Store.PutBytes(record.Kind, record.Key, []byte(source)) // without it they are fetched again
	} else if ctx.Err() == nil {
		o.Log.Info("ignoring the index's file digests", "layer", layer, "cause", err)
	}
	return int64(len(b))
}

func fileContains(st *store.Store, file store.File, want string) bool {
	f, err := st.Get(file.Kind, file.Key)
	if err != nil {
		return false
	}
	defer f.Close()
	got, err := io.ReadAll(io.LimitReader(f, int64(len(want))+1))
	return err == nil && string(got) == want
}

// updateDigests replaces the cached file digests of some layers of img by those of its current attached index, since a
// later push may have corrected them. If the registry does not answer, they stay.
func (o Options) updateDigests(ctx context.Context, img origin.Image, layers []ztoc.Digest) {
	if len(layers) == 0 || o.NoIndex || o.Trust == TrustBuilt || o.offline || o.Repo == nil {
		return
	}
	ix, _, _ := o.findIndex(ctx, img, indexNeed{})
	if ix == nil {
		return
	}
	for _, layer := range layers {
		o.fetchDigests(ctx, ix, img, layer)
	}
}

// withAttachedDigests lists the layers of img whose cached file digests come from an attached index, which a push may correct.
func (o Options) withAttachedDigests(img origin.Image) (list []ztoc.Digest) {
	if o.Trust != TrustAttached {
		return nil
	}
	indexes := layerindex.In(o.Store)
	for _, l := range img.Layers {
		if !indexes.HasDigests(l.Digest, layerindex.Trusted) && indexes.HasDigests(l.Digest, layerindex.Repository(img.Ref)) {
			list = append(list, l.Digest)
		}
	}
	return list
}

// justAttached reports whether the finder has fetched a layer's attached index, and with it any file digests.
func (f *finder) justAttached(layer ztoc.Digest) bool {
	return slices.ContainsFunc(f.reports, func(r LayerReport) bool { return r.Digest == layer && r.Mode == ModeIndex })
}

// unconfirmedDigests lists the layers with attached file digests that were cached before the finder began.
func (f *finder) unconfirmedDigests() []ztoc.Digest {
	return slices.DeleteFunc(f.o.withAttachedDigests(f.img.Resolved), f.justAttached)
}

// completeDigests gives indexed layers the file digests of the attached index, unless this node has computed them.
func (f *finder) completeDigests(ctx context.Context) {
	var layers []ztoc.Digest
	for _, l := range f.img.Layers {
		digested := l.Indexed() && l.Size >= layerindex.MinDigested && l.Form() == "tar"
		if digested && !f.justAttached(l.Digest) && !layerindex.In(f.o.Store).HasDigests(l.Digest, layerindex.Trusted) {
			layers = append(layers, l.Digest)
		}
	}
	f.o.updateDigests(ctx, f.img.Resolved, layers)
}

// ownDigests returns the encoded file digests of a layer for an index that is pushed, or nil if it needs none. They are
// always computed on this node.
func (im *Image) ownDigests(ctx context.Context, l origin.Descriptor) ([]byte, error) {
	if l.Size < layerindex.MinDigested || l.Content.Format != 0 {
		return nil, nil
	}
	if b := layerindex.In(im.o.Store).Digests(l.Digest, layerindex.Trusted); b != nil {
		return b, nil
	}
	z, err := im.o.soleBuilder(l).Index(ctx, l, im.blobs.source(ctx, l))
	if err != nil {
		return nil, fmt.Errorf("layer %s: %w", l.Digest, err)
	}
	return z.FileDigests().Encode(), nil
}
