package image

import (
	"context"
	"slices"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/reuse"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

// Contents is what an image publishes about its files, for comparisons. Nothing in it is verified.
type Contents struct {
	image  origin.Image
	layers []reuse.Source // those with file digests, each once
}

// ReadContents fetches the indexes and file digests of an image's layers: their own tables of contents, or else those of
// the attached index. It pulls no layer and caches nothing. Layers without both are left out.
func ReadContents(ctx context.Context, repo origin.Repository, img origin.Image) *Contents {
	c := &Contents{image: img}
	if img.Ref.IsFile() {
		return c
	}
	chain := fetch.New(fetch.Options{Origin: repo})
	defer chain.Close()
	attached := await.OnceValue(func() *foundIndex {
		ix, _, _ := Options{Repo: repo, Trust: TrustAttached}.findIndex(ctx, img, indexNeed{})
		return ix
	})
	read := func(l origin.Descriptor) reuse.Source {
		if z, err := ownTOC(l, &blobReader{ctx: ctx, chain: chain, ref: l.Ref()}); err == nil {
			return reuse.Source{Index: z, Digests: z.FileDigests()}
		}
		ix := attached()
		if ix == nil || ix.digests[l.Digest].blob == nil {
			return reuse.Source{}
		}
		z, _, err := ix.ztocOf(ctx, repo, l)
		if err != nil {
			return reuse.Source{}
		}
		encoded, _ := ix.digests[l.Digest].read(ctx, ix, repo)
		return reuse.Source{Index: z, Digests: layerindex.DecodeDigests(z, encoded)}
	}
	c.layers = make([]reuse.Source, len(img.Layers))
	g := panics.NewGroup()
	g.SetLimit(minPulls)
	for i, l := range img.Layers {
		if l.Size >= layerindex.MinDigested && l.Content.Format == 0 && duplicateOf(img.Layers, i) < 0 {
			g.Go(func() error { c.layers[i] = read(l); return nil })
		}
	}
	if err := g.Wait(); err != nil {
		panic(err) // continues the panic in the goroutine of the request
	}
	c.layers = slices.DeleteFunc(c.layers, func(s reuse.Source) bool { return len(s.Digests) == 0 })
	return c
}

// Digests returns the file digests of one of the image's layers, or nil.
func (c *Contents) Digests(layer ztoc.Digest) ztoc.FileDigests {
	if i := slices.IndexFunc(c.layers, func(s reuse.Source) bool { return s.Index.Blob == layer }); i >= 0 {
		return c.layers[i].Digests
	}
	return nil
}

// Known reports whether any layer has file digests.
func (c *Contents) Known() bool { return len(c.layers) > 0 }

func (c *Contents) has(layer ztoc.BlobRef) bool {
	return slices.ContainsFunc(c.image.Layers, func(l origin.Descriptor) bool { return l.Ref() == layer })
}

// ReusedAfter returns the bytes of the image's new layers that a node need not fetch if it has some earlier images whole.
// As on a node, only those of the same repository supply files.
func (c *Contents) ReusedAfter(earlier []*Contents) int64 {
	targets := slices.DeleteFunc(slices.Clone(c.layers), func(s reuse.Source) bool {
		return slices.ContainsFunc(earlier, func(e *Contents) bool { return e.has(s.Blob()) })
	})
	var donors []reuse.Source
	for _, e := range slices.Backward(earlier) {
		for _, s := range e.layers {
			if e.image.Ref.Name() == c.image.Ref.Name() && !c.has(s.Blob()) {
				donors = append(donors, s)
			}
		}
	}
	return reuse.Make(targets, donors, false).Reused()
}

// HasEarlierVersion reports whether a cache has other layers of an earlier image of img's repository.
func HasEarlierVersion(st *store.Store, img origin.Image, platform string) bool {
	return len(Options{Store: st, Platform: platform}.chooseVersions(img)) > 0
}

// ReusedFrom returns the bytes of the image's layers that need not be fetched because a cache has their files in earlier
// versions.
func (c *Contents) ReusedFrom(st *store.Store, platform string) int64 {
	o := Options{Store: st, Platform: platform}
	targets := slices.DeleteFunc(slices.Clone(c.layers), func(s reuse.Source) bool { return st.Present(s.Blob()) == s.Blob().Size })
	return reuse.Make(targets, o.cachedDonors(c.image, o.chooseVersions(c.image)), false).Reused()
}
