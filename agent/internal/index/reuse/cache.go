package reuse

import (
	"slices"
	"sort"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// maxListed bounds the versions that a node lists.
const maxListed = 64

// Cached lists what a cache has of a repository. resolved returns an image by its manifest's digest, and must fail unless
// it was resolved in that repository. Of many versions, the fullest and the newest are listed.
func Cached(st *store.Store, resolved func(ztoc.Digest) (origin.Image, error)) (list []Version) {
	records, _ := st.Images() // without them there is nothing to reuse
	for _, r := range records {
		img, err := resolved(ztoc.Digest("sha256:" + r.Key))
		if err != nil {
			continue
		}
		v := Version{Digest: img.Digest, Seen: r.Created}
		v.Profiled = slices.ContainsFunc(r.Files, func(f store.File) bool { return f.Kind == store.KindProfile && st.Has(f.Kind, f.Key) })
		for _, l := range img.Layers {
			v.Layers = append(v.Layers, CachedLayer{l.Ref(), st.Present(l.Ref())})
		}
		list = append(list, v)
	}
	list = Nodes{{Versions: list}}.Newest("")
	if len(list) > maxListed {
		list = append(list[:maxListed-1], fullest(list[maxListed-1:]))
	}
	return list
}

// Blobs lists an image's layers.
func Blobs(img origin.Image) (list []ztoc.BlobRef) {
	for _, l := range img.Layers {
		list = append(list, l.Ref())
	}
	return list
}

// fullest returns the version with the most cached bytes.
func fullest(list []Version) (best Version) {
	most := int64(-1)
	for _, v := range list {
		var present int64
		for _, l := range v.Layers {
			present += l.Present
		}
		if present > most {
			best, most = v, present
		}
	}
	return best
}

// Snapshot returns Source.Has for what is cached of a blob now, or nil if nothing is.
func Snapshot(st *store.Store, ref ztoc.BlobRef) func(ztoc.Range) bool {
	if st.Present(ref) == 0 {
		return nil
	}
	b, err := st.Blob(ref)
	if err != nil {
		return nil
	}
	defer b.Close()
	gaps := b.Missing(ztoc.Range{End: ref.Size})
	return func(r ztoc.Range) bool {
		i := sort.Search(len(gaps), func(i int) bool { return gaps[i].End > r.Start })
		return i == len(gaps) || gaps[i].Start >= r.End
	}
}
