package lazyfs

import (
	"fmt"
	"math"
	"sort"
	"sync"

	"github.com/muster-hpc/muster/ztoc"
)

// Reuse lets the files of an image be read from donors: other layers with the same content. The caller guarantees that
// the content is equal. If a donor's span is missing or corrupt, the read falls back to the image's own layer.
type Reuse struct {
	Donors []Donor
	// Matches has, for each of the image's layers, ranges in order and without overlap. It may be shorter than the list of
	// layers.
	Matches [][]Match
}

// A Donor is a layer that is not part of the image.
type Donor struct {
	Ref   ztoc.BlobRef
	Ztoc  Ztoc
	Blobs Blobs // must be Local
	// Remote allows fetching the donor's spans over the network, unless the image's own span is local.
	Remote bool
}

// A Match says that all file content in a range of a decompressed layer is also in a donor, from Offset on. The bytes
// between files, such as tar headers, may differ.
type Match struct {
	ztoc.Range
	Donor  int
	Offset int64
}

// A source is a layer or a donor, with the Blobs that supplies it.
type source struct {
	ref        ztoc.BlobRef
	ztoc       Ztoc
	blobs      Blobs
	prefetcher Prefetcher // blobs, or nil
	local      Local      // likewise
	donor      bool
	remote     bool
}

func (s *source) has(span int) bool {
	return s.local != nil && s.local.Local(s.ref, s.ztoc.Span(span).Blob)
}

// find returns the span with byte off of the decompressed layer, the byte's position in it, and the bytes from there to
// its end. n is 0 if there is no such span.
func (s *source) find(off int64) (span int, lo, n int64) {
	span, hi := s.ztoc.SpansOf(ztoc.Range{Start: off, End: off + 1})
	if span >= hi {
		return 0, 0, 0
	}
	out := s.ztoc.Span(span).Out
	return span, off - out.Start, max(0, out.End-off)
}

// sources decides which span supplies a byte of the image. It is safe for concurrent use.
type sources struct {
	list    []source // the layers, then the donors; unitID.source is a position in it
	layers  int
	matches [][]Match
	failed  sync.Map // unitIDs of donors' spans that are not tried again
}

func newSources(layers []Layer, blobs Blobs, reuse *Reuse) *sources {
	ss := &sources{layers: len(layers)}
	add := func(s source) {
		s.prefetcher, _ = s.blobs.(Prefetcher)
		s.local, _ = s.blobs.(Local)
		ss.list = append(ss.list, s)
	}
	for _, l := range layers {
		add(source{ref: l.Ref, ztoc: l.Ztoc, blobs: blobs})
	}
	if reuse != nil {
		ss.matches = reuse.Matches
		for _, d := range reuse.Donors {
			add(source{ref: d.Ref, ztoc: d.Ztoc, blobs: d.Blobs, donor: true, remote: d.Remote})
		}
	}
	return ss
}

func (r *Reuse) check() error {
	if r == nil {
		return nil
	}
	for layer, matches := range r.Matches {
		var end int64
		for _, m := range matches {
			if m.Start < end || m.Empty() || m.Donor < 0 || m.Donor >= len(r.Donors) || m.Offset < 0 || m.Offset > maxInflated {
				return fmt.Errorf("lazyfs: layer %d has an invalid match %v", layer, m.Range)
			}
			end = m.End
		}
	}
	return nil
}

func (ss *sources) of(id unitID) *source { return &ss.list[id.source()] }

// locate returns the span from which to read byte off of a layer, the byte's position in it, and for how many bytes
// that holds. The unit is zeroUnit if the layer has no such byte. The answer depends on what is cached, so it may change.
func (ss *sources) locate(layer int, off int64) (id unitID, lo, n int64) {
	own := &ss.list[layer]
	span, lo, n := own.find(off)
	if n == 0 {
		return zeroUnit, 0, 0
	}
	m := ss.nextMatch(layer, off)
	if off < m.Start {
		return unitOf(layer, span), lo, min(n, m.Start-off)
	}
	donor := &ss.list[ss.layers+m.Donor]
	theirs, theirLo, theirN := donor.find(m.Offset + off - m.Start)
	if theirN == 0 {
		return unitOf(layer, span), lo, min(n, m.End-off)
	}
	id, theirN = unitOf(ss.layers+m.Donor, theirs), min(theirN, m.End-off)
	if _, failed := ss.failed.Load(id); !failed && (donor.has(theirs) || donor.remote && !own.has(span)) {
		return id, theirLo, theirN
	}
	return unitOf(layer, span), lo, min(n, theirN)
}

// nextMatch returns the first match of a layer that ends after off. Without one, it starts beyond every offset.
func (ss *sources) nextMatch(layer int, off int64) Match {
	if layer < len(ss.matches) {
		list := ss.matches[layer]
		if i := sort.Search(len(list), func(i int) bool { return list[i].End > off }); i < len(list) {
			return list[i]
		}
	}
	return Match{Range: ztoc.Range{Start: math.MaxInt64}}
}

// abandon stops locate from offering a donor's span.
func (ss *sources) abandon(id unitID) { ss.failed.Store(id, true) }

// unitsIn lists the spans from which a range of a layer is read, in order.
func (ss *sources) unitsIn(layer int, r ztoc.Range) (units []unitID) {
	for r.Start < r.End {
		id, _, n := ss.locate(layer, r.Start)
		if id == zeroUnit {
			break
		}
		if len(units) == 0 || units[len(units)-1] != id {
			units = append(units, id)
		}
		r.Start += n
	}
	return units
}
