package image

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/ztoc"
)

// A hint is a range of a decompressed layer that the image's publisher has marked for prefetching, with SOCI or eStargz.
type hint struct {
	lazyfs.ProfileRange
	Priority int // lower values come first
}

// estargzHints returns the prioritized files of a layer, whose table of contents has just been parsed.
func estargzHints(layer int, z *ztoc.Ztoc) []hint {
	if z.Prioritized() == 0 {
		return nil
	}
	return []hint{{ProfileRange: lazyfs.ProfileRange{Layer: layer, End: z.Prioritized()}}}
}

// fetchPrefetchList begins to download SOCI's prefetch list of a layer. The result is nil if there is no usable one.
func (f *finder) fetchPrefetchList(ctx context.Context, ix *foundIndex, layer ztoc.Digest) <-chan []byte {
	list := make(chan []byte, 1)
	d, listed := ix.Prefetch[layer]
	_, hasOtherSpans := ix.packed[layer] // the list counts the spans of SOCI's layer index
	if !listed || hasOtherSpans || ix.profile != nil {
		close(list)
		return list
	}
	go panics.Log(func() {
		defer close(list)
		ctx, cancel := origin.Optional(ctx)
		defer cancel()
		b, err := origin.ReadBlob(ctx, f.o.Repo, d, maxProfile)
		if err != nil {
			f.o.Log.Info("ignoring a SOCI prefetch list", "layer", layer, "cause", err)
			return
		}
		list <- b
	})
	return list
}

// sociHints decodes a prefetch list for the layer index z. It skips what it does not understand.
func sociHints(layer int, z *ztoc.Ztoc, encoded []byte) (hints []hint) {
	var list struct {
		Version string `json:"version"`
		Spans   []struct {
			First    int `json:"start_span"`
			Last     int `json:"end_span"`
			Priority int `json:"priority"`
		} `json:"prefetch_spans"`
	}
	if json.Unmarshal(encoded, &list) != nil || list.Version != "1.0" {
		return nil
	}
	for _, s := range list.Spans {
		if last := min(s.Last, z.NumSpans()-1); s.First >= 0 && s.First <= last {
			r := lazyfs.ProfileRange{Layer: layer, Start: z.Span(s.First).Out.Start, End: z.Span(last).Out.End}
			hints = append(hints, hint{r, s.Priority})
		}
	}
	return hints
}

// hintedProfile returns the hints of all layers, which must have their indexes. It leaves out those of an eStargz base image,
// which describe another program.
func (f *finder) hintedProfile() (p lazyfs.Profile) {
	var hints []hint
	extended := false // a large layer has been added since the image was optimized
	for i, l := range slices.Backward(f.img.Layers) {
		chunked := l.Index.Format.Chunked()
		if !chunked && l.Size >= WholeBelow {
			extended = true
		}
		if !chunked || !extended {
			hints = slices.Concat(f.hints[i], hints)
		}
	}
	slices.SortStableFunc(hints, func(a, b hint) int { return cmp.Compare(a.Priority, b.Priority) })
	for _, h := range hints {
		p.Ranges = append(p.Ranges, h.ProfileRange)
	}
	return p.Merge()
}

// adoptHints makes the hints the startup profile of an image that has none, and reports whether it did.
func (f *finder) adoptHints() bool {
	if f.o.Store.Has(store.KindProfile, f.img.StartKey()) {
		return false
	}
	f.loadHints()
	p := f.hintedProfile()
	if len(p.Ranges) == 0 {
		return false
	}
	f.o.mergeProfile(f.img, p)
	return true
}

// savedHints are the hints of one layer, as they are cached.
type savedHints struct {
	Form  string // what their offsets refer to
	Hints []hint
}

// hintsKey names the cached hints of an image. Like the indexes that they came with, they are valid only for its repository.
func hintsKey(img origin.Image) string {
	return store.Key(fmt.Sprintln("hints 1", img.Digest, len(img.Layers), layerindex.Repository(img.Ref)))
}

// saveHints caches the hints for a later start, which finds the indexes cached and so does not fetch what came with them. They are
// not cached as the profile, because other nodes would take that for a recorded one.
func (f *finder) saveHints() {
	saved, isNew := map[int]savedHints{}, false
	for i, hints := range f.hints {
		if len(hints) > 0 {
			saved[i] = savedHints{f.img.Layers[i].Form(), hints}
			isNew = isNew || f.reports[i].Mode != ModeKept
		}
	}
	if !isNew {
		return
	}
	encoded, _ := json.Marshal(saved) // only strings and numbers
	if err := f.o.Store.PutBytes(store.KindZtoc, hintsKey(f.img.Resolved), encoded); err != nil {
		f.o.notCached("cannot cache the prefetch hints", err)
	}
}

// loadHints restores what saveHints has cached, for the layers whose indexes were cached too.
func (f *finder) loadHints() {
	file, err := f.o.Store.Get(store.KindZtoc, hintsKey(f.img.Resolved))
	if err != nil {
		return
	}
	defer file.Close()
	var saved map[int]savedHints
	if err := json.NewDecoder(file).Decode(&saved); err != nil {
		return
	}
	for i, l := range f.img.Layers {
		if f.reports[i].Mode == ModeKept && saved[i].Form == l.Form() {
			f.hints[i] = saved[i].Hints
		}
	}
}
