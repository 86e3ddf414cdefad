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

// RangeIgnored reports whether body is a RangeIgnorer whose server ignored the range. Wrappers of a body use it to
// implement RangeIgnorer.
func RangeIgnored(body io.Reader) bool {
	r, ok := body.(RangeIgnorer)
	return ok && r.RangeIgnored()
}

// maxFullDownloads limits the full downloads of one blob, which a small store may keep evicting.
const maxFullDownloads = 2

// switchToFullDownload replaces all requests for f's blob with one for the whole blob, if the server ignored f's range.
// Otherwise each miss would download the blob from its start. Waiters are served as the download reaches their ranges.
// It reports whether f should stop.
func (c *Chain) switchToFullDownload(f *request, body io.Reader) bool {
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
	if f.fullDownload || b.unstored || b.cache.get() == nil || b.fullDownloads == maxFullDownloads {
		return false
	}
	b.fullDownloads++
	for _, g := range slices.Clone(b.requests) {
		g.remove()
		if g.state == running {
			g.cancel()
		}
	}
	c.enqueue(&request{b: b, class: streaming, force: true, fullDownload: true, end: b.ref.Size, group: &requestGroup{}}, true)
	return true
}
