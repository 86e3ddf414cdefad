package fetch

import (
	"io"
	"slices"
)

// A RangeIgnorer is a body of an Origin that knows whether its server honoured the range.
type RangeIgnorer interface {
	// RangeIgnored reports whether reading the body downloads, and discards, all of the blob that precedes it.
	RangeIgnored() bool
}

// RangeIgnored reports whether body is a RangeIgnorer that says so. Wrappers of a body pass the answer on with it.
func RangeIgnored(body io.Reader) bool {
	r, ok := body.(RangeIgnorer)
	return ok && r.RangeIgnored()
}

// maxSweeps bounds the sweeps of one blob, which a small store may keep evicting.
const maxSweeps = 2

// sweepInstead replaces all flights of f's blob with a sweep, one request for the whole blob, if the server ignored
// f's range. Otherwise each miss would download the blob from its start. Waiters are served as the sweep passes.
func (c *Chain) sweepInstead(f *flight, body io.Reader) bool {
	if !RangeIgnored(body) {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	b := f.b
	b.noRanges = true
	if f.dead {
		return true
	}
	if f.sweep || b.unstored || b.kept.get() == nil || b.sweeps == maxSweeps {
		return false
	}
	b.sweeps++
	for _, g := range slices.Clone(b.flights) {
		g.remove()
		if g.state == running {
			g.cancel()
		}
	}
	c.enqueue(&flight{b: b, class: streaming, force: true, sweep: true, end: b.ref.Size, want: &want{}}, true)
	return true
}
