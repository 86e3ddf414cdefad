package reuse

import (
	"slices"
	"sort"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	// minListed is how many of the newest versions a node lists. Of older ones, only a complete one is of use to Choose.
	minListed = maxVersions + 2
	// maxExamined bounds the search for a complete version.
	maxExamined = 64
)

// Cached lists the newest versions that a cache has of ref's repository, and those whose files the newest ones reuse. If the image
// before is cached, only older ones count. resolved returns an image by its manifest's digest, and must fail unless it was resolved in
// that repository.
func Cached(st *store.Store, ref origin.Reference, before ztoc.Digest, resolved func(ztoc.Digest) (origin.Image, error)) (list []Version) {
	own, _ := st.Image(strings.TrimPrefix(string(before), "sha256:"))
	examined := map[string]bool{}
	add := func(r store.Image) {
		isLater := own.Key != "" && !r.Created.Before(own.Created)
		if isLater || examined[r.Key] {
			return
		}
		examined[r.Key] = true
		if img, err := resolved(ztoc.Digest("sha256:" + r.Key)); err == nil {
			list = append(list, versionOf(st, r, img))
		}
	}
	var read int
	for r := range st.Versions(ref.String()) {
		read++ // also later versions, of which there may be any number
		if len(list) < minListed {
			add(r)
			for _, donor := range r.Donors { // after a long series of rebuilds, the complete version is an old one
				for owner := range st.ImagesWithLayer(donor.Digest) {
					add(owner)
					break
				}
			}
		} else if hasAll(st, r.Blobs) {
			add(r)
		}
		hasEnough := len(list) >= minListed && slices.ContainsFunc(list, Version.isComplete)
		if hasEnough || max(read, len(examined)) >= maxExamined {
			break
		}
	}
	return Nodes{{Versions: list}}.Newest("")
}

// hasAll begins with the last layer, which other versions are least likely to share.
func hasAll(st *store.Store, layers []ztoc.BlobRef) bool {
	for _, l := range slices.Backward(layers) {
		if st.Present(l) < l.Size {
			return false
		}
	}
	return true
}

func versionOf(st *store.Store, r store.Image, img origin.Image) Version {
	v := Version{Digest: img.Digest, Seen: r.Created}
	v.Profiled = slices.ContainsFunc(r.Files, func(f store.File) bool { return f.Kind == store.KindProfile && st.Has(f.Kind, f.Key) })
	for _, l := range img.Layers {
		v.Layers = append(v.Layers, CachedLayer{l.Ref(), st.Present(l.Ref())})
	}
	return v
}

func (v Version) isComplete() bool {
	return !slices.ContainsFunc(v.Layers, func(l CachedLayer) bool { return !l.Complete() })
}

// Blobs lists an image's layers.
func Blobs(img origin.Image) (list []ztoc.BlobRef) {
	for _, l := range img.Layers {
		list = append(list, l.Ref())
	}
	return list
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
