package lazyfs

import (
	"slices"

	"github.com/muster-hpc/muster/ztoc"
)

// A Profile is the startup working set of an image: ranges of decompressed layers, in the order of first access. It
// does not refer to spans, so it stays valid if the layer index changes.
type Profile struct {
	Ranges []ProfileRange
}

// A ProfileRange is bytes [Start, End) of inflated layer Layer, an index into the image's layers.
type ProfileRange struct {
	Layer      int
	Start, End int64
}

const (
	// MaxProfileRanges bounds a profile, as do 8 GiB. Beyond either, recording and merging drop what comes last.
	MaxProfileRanges = 16 << 10
	maxRecorded      = 8 << 30
	// MaxProfileBytes bounds a profile's Beginning, and a warm file.
	MaxProfileBytes = 512 << 20

	profilePage = 4 << 10  // granularity of recording
	profileGap  = 32 << 10 // gaps up to this size are merged, because reading them costs less than another range
)

// Bytes returns the total length of p's ranges.
func (p Profile) Bytes() (n int64) {
	for _, r := range p.Ranges {
		n += r.End - r.Start
	}
	return n
}

// Beginning returns the first MaxProfileBytes of p.
func (p Profile) Beginning() Profile {
	beginning, _ := p.split(MaxProfileBytes)
	return beginning
}

// split returns the first n bytes of p, and the rest.
func (p Profile) split(n int64) (beginning, rest Profile) {
	for _, r := range p.Ranges {
		at := min(r.End, r.Start+n)
		if at > r.Start {
			beginning.Ranges = append(beginning.Ranges, ProfileRange{r.Layer, r.Start, at})
			n -= at - r.Start
		}
		if at < r.End {
			rest.Ranges = append(rest.Ranges, ProfileRange{r.Layer, at, r.End})
		}
	}
	return beginning, rest
}

// Merge returns the union of p and others. Each byte keeps the position of its first occurrence, starting with p.
func (p Profile) Merge(others ...Profile) Profile {
	var m coverage
	for _, o := range append([]Profile{p}, others...) {
		for _, r := range o.Ranges {
			if r.Layer >= 0 && r.Layer < pagedLayer && r.Start >= 0 && r.Start < r.End {
				m.add(r.Layer, r.Start, r.End)
			}
		}
	}
	return Profile{Ranges: m.ranges}
}

// without returns p with the pages of x removed.
func (p Profile) without(x layerRange) (out Profile) {
	lo, hi := x.off&^(profilePage-1), (x.off+x.n+profilePage-1)&^(profilePage-1)
	for _, r := range p.Ranges {
		if r.Layer != x.layer || r.End <= lo || r.Start >= hi {
			out.Ranges = append(out.Ranges, r)
			continue
		}
		if r.Start < lo {
			out.Ranges = append(out.Ranges, ProfileRange{r.Layer, r.Start, lo})
		}
		if r.End > hi {
			out.Ranges = append(out.Ranges, ProfileRange{r.Layer, hi, r.End})
		}
	}
	return out
}

// coverage collects ranges in order, each byte once, within the bounds of a profile.
type coverage struct {
	ranges []ProfileRange
	bytes  int64
	full   bool
	layers map[int][]ztoc.Range // sorted and disjoint
}

// add appends the parts of [start, end) that are not yet covered.
func (c *coverage) add(layer int, start, end int64) {
	if c.layers == nil {
		c.layers = map[int][]ztoc.Range{}
	}
	have := c.layers[layer]
	i, _ := slices.BinarySearchFunc(have, start, func(r ztoc.Range, at int64) int {
		if r.End < at {
			return -1
		}
		return 1
	})
	// have[i] is the first range that ends at or after start. Append the gaps, then merge all ranges that touch.
	at, j := start, i
	for ; j < len(have) && have[j].Start <= end; j++ {
		if at < have[j].Start {
			if !c.append(layer, at, have[j].Start) {
				return
			}
		}
		at = max(at, have[j].End)
	}
	if at < end && !c.append(layer, at, end) {
		return
	}
	joined := ztoc.Range{Start: start, End: end}
	if j > i {
		joined.Start = min(start, have[i].Start)
		joined.End = max(end, have[j-1].End)
	}
	c.layers[layer] = slices.Replace(have, i, j, joined)
}

// append appends an uncovered range, extending the last one if they are adjacent. It returns false if c is full.
func (c *coverage) append(layer int, start, end int64) bool {
	if n := len(c.ranges); n > 0 {
		if l := &c.ranges[n-1]; l.Layer == layer && l.End == start && c.bytes+end-start <= maxRecorded {
			l.End = end
			c.bytes += end - start
			return true
		}
	}
	if len(c.ranges) == MaxProfileRanges || c.bytes+end-start > maxRecorded {
		c.full = true
		return false
	}
	c.ranges = append(c.ranges, ProfileRange{layer, start, end})
	c.bytes += end - start
	return true
}

// exceedsWarm reports whether the ranges are too many or too long for a warm file.
func (c *coverage) exceedsWarm() bool { return c.full || c.bytes > MaxProfileBytes }

// last returns the most recently appended range.
func (c *coverage) last() (ProfileRange, bool) {
	if len(c.ranges) == 0 {
		return ProfileRange{}, false
	}
	return c.ranges[len(c.ranges)-1], true
}
