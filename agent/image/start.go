package image

import (
	"bytes"
	"errors"
	"io/fs"
	"log/slog"
	"slices"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/ztoc"
)

// kept is the opener and the views of an image whose tables are all in the store; false when one is missing.
func kept(st *store.Store, img origin.Image, job string) (*opener, []*view, bool) {
	o := &opener{Options: Options{Store: st, Job: job, Log: slog.New(slog.DiscardHandler)}, img: img}
	var views []*view
	for _, l := range img.Layers {
		z, err := o.findZtoc(l.Digest)
		if err != nil {
			o.maps.close()
			return nil, nil, false
		}
		views = append(views, &view{ztoc: z, content: l.Content, report: LayerReport{Digest: l.Digest}})
	}
	return o, views, true
}

// Believe gives later mounts what a job's mount has made of tables that were good for that job only: the merged table, and what programs touch first,
// inflated. These tables are believed by now; where one is another than the job's, nothing is given.
func Believe(st *store.Store, img origin.Image, job string) {
	o, views, ok := kept(st, img, "")
	if !ok {
		return
	}
	defer o.maps.close()
	for _, l := range img.Layers {
		_, packed, err := o.mapZtoc(ztocKey(l.Digest, job))
		if err != nil { // this one was believed when the job began
			continue
		}
		if _, now, err := o.mapZtoc(ztocKey(l.Digest, "")); err != nil || !bytes.Equal(now, packed) {
			return
		}
		o.borrow(string(ztoc.DigestOf(packed)))
	}
	kinds := map[string]store.Kind{startKey(img, views): store.KindWarm}
	for _, key := range tableKeys(img, views) {
		kinds[key] = store.KindTable
	}
	for key, kind := range kinds {
		if err := st.Rename(kind, o.scoped(key), key); err != nil && !errors.Is(err, fs.ErrNotExist) {
			slog.Debug("the next mount will regenerate a file", "kind", kind, "cause", err)
		}
	}
}

// KeepProfile has the store know a start-up profile of an image whose tables it has, beside what it knows already. Mounts use it.
func KeepProfile(st *store.Store, img origin.Image, job string, profile []byte) error {
	p, err := lazyfs.DecodeProfile(profile)
	if err != nil {
		return err
	}
	o, views, ok := kept(st, img, job)
	if !ok {
		return nil
	}
	defer o.maps.close()
	(&Image{o: o, startKey: startKey(img, views)}).keepProfile(p)
	return nil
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
	for _, r := range p.Ranges {
		if r.Layer < 0 || r.Layer >= len(tables) || s.Tables[r.Layer] == nil {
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
