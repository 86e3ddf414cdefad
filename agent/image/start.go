package image

import (
	"errors"
	"io/fs"
	"log/slog"
	"slices"

	"github.com/muster-hpc/muster/agent/image/internal/rootfs"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/ztoc"
)

// withCachedIndexes returns img with its indexes from some scopes, or false if one is missing.
func withCachedIndexes(loader *layerindex.Loader, img origin.Image, scopes ...layerindex.Scope) (rootfs.Image, bool) {
	indexed := rootfs.Image{Resolved: img}
	for _, l := range img.Layers {
		ix, err := loader.Peek(l.Digest, scopes...)
		if err != nil {
			return rootfs.Image{}, false
		}
		indexed.Layers = append(indexed.Layers, rootfs.NewLayer(l, ix))
	}
	return indexed, true
}

// Believe gives later mounts the metadata file and the warm file that a job's mount derived from indexes that were valid
// for that job only. It does nothing unless the same indexes are trusted by now.
func Believe(st *store.Store, img origin.Image, job string) {
	indexes := layerindex.In(st)
	loader := indexes.Loader()
	defer loader.Close()
	used, ok := withCachedIndexes(loader, img, layerindex.Job(job), layerindex.Trusted)
	if !ok {
		return
	}
	for _, l := range used.Layers {
		if l.Index.Scope == layerindex.Trusted { // since before the job began
			continue
		}
		trusted, ok := indexes.Stat(l.Descriptor, layerindex.Trusted)
		if !ok || l.Index.Scope != layerindex.Content(trusted.Digest) {
			return
		}
	}
	kinds := map[string]store.Kind{used.StartKey(): store.KindWarm}
	for _, key := range tableKeys(used) {
		kinds[key] = store.KindTable
	}
	for key, kind := range kinds {
		if err := st.Rename(kind, used.Scoped(key), key); err != nil && !errors.Is(err, fs.ErrNotExist) {
			slog.Debug("the next mount will regenerate a file", "kind", kind, "cause", err)
		}
	}
}

// KeepProfile adds a startup profile to the cached one of an image, provided that its indexes are cached.
func KeepProfile(st *store.Store, img origin.Image, job string, profile []byte) error {
	p, err := lazyfs.DecodeProfile(profile)
	if err != nil {
		return err
	}
	loader := layerindex.In(st).Loader()
	defer loader.Close()
	if indexed, ok := withCachedIndexes(loader, img, scopesOf(job)...); ok {
		Options{Store: st}.withDefaults().mergeProfile(indexed, p)
	}
	return nil
}

// ProfileOf returns the cached startup profile of an image whose indexes are cached, or nil.
func ProfileOf(st *store.Store, img origin.Image, job string) []byte {
	loader := layerindex.In(st).Loader()
	defer loader.Close()
	indexed, ok := withCachedIndexes(loader, img, scopesOf(job)...)
	if !ok {
		return nil
	}
	return KeptProfile(st, indexed.StartKey())
}

// StartRanges is what of the layers' blobs programs need first, in order. It is whole blocks of the store, and what lies between near ones, for which nobody should ask
// twice. Nil: that is not known. Layers without a table here are left out: they are fetched whole before the image can be mounted.
func (s *Surveyed) StartRanges() map[ztoc.Digest][]ztoc.Range {
	p, err := lazyfs.DecodeProfile(s.Profile)
	if err != nil {
		return nil
	}
	tables := make([]*ztoc.Ztoc, len(s.Tables))
	out := map[ztoc.Digest][]ztoc.Range{}
	for _, r := range p.Beginning().Ranges {
		if r.Layer < 0 || r.Layer >= len(tables) {
			continue
		}
		if first := duplicateOf(s.Image.Layers, r.Layer); first >= 0 {
			r.Layer = first
		}
		if s.Tables[r.Layer] == nil {
			continue
		}
		if tables[r.Layer] == nil {
			if tables[r.Layer], err = ztoc.Unpack(s.Tables[r.Layer]); err != nil {
				return nil
			}
		}
		z, d := tables[r.Layer], s.Image.Layers[r.Layer].Digest
		lo, hi := z.SpansOf(ztoc.Range{Start: r.Start, End: r.End})
		if lo >= hi {
			continue
		}
		spans := ztoc.Range{Start: z.Span(lo).Blob.Start, End: z.Span(hi - 1).Blob.End}
		out[d] = append(out[d], spans.Widen(store.BlockSize, z.BlobSize))
	}
	for d, list := range out {
		slices.SortFunc(list, func(a, b ztoc.Range) int { return int(max(-1, min(1, a.Start-b.Start))) })
		n := 0
		for _, r := range list[1:] {
			if r.Start <= list[n].End+startGap {
				list[n].End = max(list[n].End, r.End)
				continue
			}
			n++
			list[n] = r
		}
		out[d] = list[:n+1]
	}
	return out
}

// startGap is how many bytes that nobody needs yet are fetched rather than ask for what lies on both sides of them in two requests.
const startGap = 128 << 10
