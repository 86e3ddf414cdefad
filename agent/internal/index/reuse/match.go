package reuse

import (
	"crypto/sha256"
	"slices"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	// minShare is the least that a donor must supply of the layers' content: one part in so many.
	minShare = 200
	// minSaving is the least that reuse must save of a layer's blob: one part in so many. Otherwise the exact blob is
	// worth more.
	minSaving = 10
)

// A Source is a layer that Make may match.
type Source struct {
	Index       *ztoc.Ztoc
	Packed      []byte      // Index
	IndexDigest ztoc.Digest // of Packed
	Digests     ztoc.FileDigests
	DigestList  ztoc.Digest // of the encoded Digests; see Part
	// Has reports whether a range of a donor's blob can be read without the registry. Nil: all of it can.
	Has     func(ztoc.Range) bool
	Holders []string // see Donor
}

// NewSource decodes a packed index and the file digests of its tar archive, which eStargz and zstd:chunked do not need.
// It reports whether the layer can be matched.
func NewSource(packed, digests []byte) (Source, bool) {
	z, err := ztoc.Unpack(packed)
	if err != nil {
		return Source{}, false
	}
	s := Source{Index: z, Packed: packed, Digests: layerindex.DecodeDigests(z, digests)}
	if len(s.Digests) == 0 {
		return Source{}, false
	}
	s.IndexDigest = ztoc.DigestOf(packed)
	if !z.Format.Chunked() {
		s.DigestList = ztoc.DigestOf(digests)
	}
	return s, true
}

// Blob is the layer.
func (s Source) Blob() ztoc.BlobRef {
	return ztoc.BlobRef{Digest: s.Index.Blob, Size: s.Index.BlobSize}
}

// A choice says where one file digest of a layer is found. donor is -1 if nowhere.
type choice struct {
	donor  int
	offset int64
}

// Make matches the files of layers with those of donors, each with the first donor that has all its spans. With partial,
// the remaining files are then matched where any span is available. Make returns nil if that saves too little.
func Make(layers, donors []Source, partial bool) *Plan {
	chosen := make([][]choice, len(layers))
	var content int64
	for i, l := range layers {
		chosen[i] = slices.Repeat([]choice{{donor: -1}}, len(l.Digests))
		content += l.Index.InflatedSize
	}
	used := map[int]bool{}
	match := func(whole bool) {
		for d, donor := range donors {
			if !whole && donor.Has == nil || !used[d] && len(used) == MaxDonors {
				continue
			}
			trial, gain := slices.Clone(chosen), int64(0)
			files := donor.available(whole)
			for i, l := range layers {
				trial[i] = slices.Clone(chosen[i])
				gain += files.match(l.Digests, trial[i], d)
			}
			if used[d] || gain > 0 && gain >= content/minShare {
				chosen, used[d] = trial, true
			}
		}
	}
	match(true)
	if partial {
		match(false)
	}

	p := new(Plan)
	for i, l := range layers {
		if planned := l.plan(chosen[i]); len(planned.Matches) > 0 && planned.Reused() >= planned.Blob.Size/minSaving {
			p.Layers = append(p.Layers, planned)
		}
	}
	if len(p.Layers) == 0 {
		return nil
	}
	p.addDonors(donors)
	return p
}

// donorFiles are the files that a donor can supply.
type donorFiles struct {
	list  ztoc.FileDigests
	first map[[sha256.Size]byte]int // position in list
}

// available lists the files of which all spans, or any, can be read.
func (s Source) available(whole bool) donorFiles {
	has := make([]bool, s.Index.NumSpans())
	for i := range has {
		has[i] = s.Has == nil || s.Has(s.Index.Span(i).Blob)
	}
	files := donorFiles{first: make(map[[sha256.Size]byte]int, len(s.Digests))}
	for _, f := range s.Digests {
		lo, hi := s.Index.SpansOf(f.Range)
		if !slices.Contains(has[lo:hi], true) || whole && slices.Contains(has[lo:hi], false) {
			continue
		}
		if _, known := files.first[f.Sum]; !known {
			files.first[f.Sum] = len(files.list)
		}
		files.list = append(files.list, f)
	}
	return files
}

// match fills in the open choices for a layer's digests, and returns the bytes that it found. Of equal files it prefers
// the one after the previous match, so that neighbours share spans in the donor too.
func (d donorFiles) match(digests ztoc.FileDigests, chosen []choice, donor int) (gain int64) {
	next := 0
	for i, f := range digests {
		at, found := d.first[f.Sum]
		if !found || chosen[i].donor >= 0 {
			continue
		}
		if next < len(d.list) && d.list[next].Sum == f.Sum {
			at = next
		}
		if d.list[at].Len() == f.Len() {
			chosen[i], next = choice{donor, d.list[at].Start}, at+1
			gain += f.Len()
		}
	}
	return gain
}

// plan turns choices into matches. A match also covers the bytes before its file if they belong to no file, so that
// consecutive files form one range and read-ahead stays in the donor. All other content is read from the layer itself,
// whether it has a digest or not.
func (s Source) plan(chosen []choice) Layer {
	l := Layer{Part: s.part(nil), Chunked: s.Index.Format.Chunked()}
	if !slices.ContainsFunc(chosen, func(c choice) bool { return c.donor >= 0 }) {
		return l
	}
	files, ok := fileRanges(s.Index)
	if !ok {
		return l
	}
	var end int64 // of the previous digest
	for i, f := range s.Digests {
		c, gap := chosen[i], ztoc.Range{Start: end, End: f.Start}
		end = f.End
		if c.donor < 0 {
			continue
		}
		headers := min(gap.Len(), c.offset)
		unnamed, _ := interval.Overlap(gap, files, func(r ztoc.Range) ztoc.Range { return r })
		if len(unnamed) > 0 {
			headers = 0
		}
		m := Match{ztoc.Range{Start: f.Start - headers, End: f.End}, c.donor, c.offset - headers}
		if n := len(l.Matches); n > 0 && l.Matches[n-1].continuesWith(m) {
			l.Matches[n-1].End = m.End
		} else {
			l.Matches = append(l.Matches, m)
		}
	}
	_, unmatched := interval.Split(files, l.matchedRanges())
	l.Ranges = BlobRanges(s.Index, unmatched)
	return l
}

func (s Source) part(ranges []ztoc.Range) Part {
	return Part{Blob: s.Blob(), Index: s.IndexDigest, Ranges: ranges, DigestList: s.DigestList}
}

func (m Match) continuesWith(next Match) bool {
	return m.Donor == next.Donor && m.End == next.Start && m.Offset+m.Len() == next.Offset
}

// InDonor returns where the part r of m lies in its donor.
func (m Match) InDonor(r ztoc.Range) ztoc.Range {
	return ztoc.Range{Start: m.Offset + r.Start - m.Start, End: m.Offset + r.End - m.Start}
}

// addDonors lists the sources that the matches refer to, and renumbers them.
func (p *Plan) addDonors(sources []Source) {
	for d, s := range sources {
		var matched []ztoc.Range
		for _, l := range p.Layers {
			for i, m := range l.Matches {
				if m.Donor == d { // never one that was renumbered: those are below d
					matched = append(matched, m.InDonor(m.Range))
					l.Matches[i].Donor = len(p.Donors)
				}
			}
		}
		if matched == nil {
			continue
		}
		// The headers before a file may reach into a span that a partial donor lacks.
		ranges := spanRanges(s.Index, matched, s.Has)
		p.Donors = append(p.Donors, Donor{s.part(ranges), s.Holders})
	}
}

// BlobRanges returns the blocks of a blob that hold some ranges of its decompressed layer, in order and merged.
func BlobRanges(z *ztoc.Ztoc, content []ztoc.Range) []ztoc.Range { return spanRanges(z, content, nil) }

func spanRanges(z *ztoc.Ztoc, content []ztoc.Range, keep func(ztoc.Range) bool) []ztoc.Range {
	var list []ztoc.Range
	seen := make([]bool, z.NumSpans())
	for _, r := range content {
		for i, hi := z.SpansOf(r); i < hi; i++ {
			if span := z.Span(i).Blob; !seen[i] && !span.Empty() && (keep == nil || keep(span)) {
				list = append(list, span.Widen(store.BlockSize, z.BlobSize))
			}
			seen[i] = true
		}
	}
	return interval.Union(list)
}

// Split divides a range of the decompressed layer into the matches' parts of it and the rest.
func (l *Layer) Split(r ztoc.Range) (matched []Match, rest []ztoc.Range) {
	overlapping, rest := interval.Overlap(r, l.Matches, func(m Match) ztoc.Range { return m.Range })
	for _, m := range overlapping {
		both := m.Intersect(r)
		matched = append(matched, Match{both, m.Donor, m.InDonor(both).Start})
	}
	return matched, rest
}
