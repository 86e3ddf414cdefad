package lazyfs

import (
	"errors"
	"io"
	"os"
	"slices"
	"sync"
	"sync/atomic"
)

// A capture writes the warm file while the program starts. The data is in memory when it is served, so this costs a
// copy and a checksum instead of a second decompression. Afterwards the capture records the ranges that later programs
// read outside the warm file, for growWarm. A nil capture does nothing.
type capture struct {
	keep   func(write func(io.Writer) error) (*os.File, error)
	layers []Layer

	stopped   atomic.Bool // data is no longer captured, but ranges are still recorded in later
	abandoned atomic.Bool // a bulk read was detected; nothing is recorded until the mount is idle

	mu           sync.Mutex
	seen         coverage           // the captured ranges
	pieces       chan piece         // nil until the first piece; sent to and closed under mu
	result       chan captureResult // outcome of keep
	commit       bool               // whether to keep the file; false if too much was read
	later        coverage           // ranges read after the capture stopped, and not served by the warm file
	laterChanged bool               // reads were recorded since the last call of laterReads
}

type captureResult struct {
	f   *os.File
	err error
}

type piece struct {
	layer int
	off   int64
	b     []byte // from pieceBuffers
}

var pieceBuffers = sync.Pool{New: func() any { return new([WarmPiece]byte) }}

const (
	capturePending = 64       // pieces queued for the file; further pieces are dropped if writing falls behind
	longRead       = 32 << 20 // sequential bytes after which the rest of a file is not captured, since read-ahead suffices
	bulkRead       = 96 << 20 // sequential bytes after which a stream is considered a bulk read and not program startup
)

// errNotKept ends the writing of a warm file that is not wanted.
var errNotKept = errors.New("nothing worth keeping was read")

// record captures the read that was just answered: the bytes of w.plan, from the units in w.pins.
func (c *capture) record(w *scratch) {
	if c == nil || c.abandoned.Load() {
		return
	}
	if c.stopped.Load() {
		c.recordLater(w)
		return
	}
	at, done := 0, int64(0) // position in w.ranges
	w.eachPiece(func(b []byte, hole bool) {
		for len(b) > 0 && !hole {
			x := w.ranges[at]
			n := min(int64(len(b)), x.n-done)
			c.add(x.layer, x.off+done, b[:n])
			b, done = b[n:], done+n
			if done == x.n {
				at, done = at+1, 0
			}
		}
	})
}

func (c *capture) add(layer int, off int64, b []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stopped.Load() || c.layers[layer].Generated {
		return
	}
	if c.pieces == nil {
		c.pieces, c.result, c.commit = make(chan piece, capturePending), make(chan captureResult, 1), true
		go func() { // finish waits for it
			f, err := c.keep(c.write)
			c.result <- captureResult{f, err}
		}()
	}
	before, tail := len(c.seen.ranges), int64(0)
	if before > 0 {
		tail = c.seen.ranges[before-1].End
	}
	c.seen.add(layer, off, off+int64(len(b)))
	if c.seen.exceedsWarm() {
		c.stop(false)
		return
	}
	// The new data is in the appended ranges and in any extension of the range that was last before.
	for i := max(before-1, 0); i < len(c.seen.ranges); i++ {
		r := c.seen.ranges[i]
		if i == before-1 {
			r.Start = tail
		}
		for r.Start < r.End {
			n := min(r.End-r.Start, WarmPiece)
			if len(c.pieces) < cap(c.pieces) {
				c.pieces <- piece{layer, r.Start, append(pieceBuffers.Get().(*[WarmPiece]byte)[:0], b[r.Start-off:][:n]...)}
			}
			r.Start += n
		}
	}
}

// recordLater records the layer ranges of a read, unless the warm file served all of it.
func (c *capture) recordLater(w *scratch) {
	if !slices.ContainsFunc(w.plan, func(r segment) bool { return r.id != zeroUnit && r.id.source() != warmSource }) {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, x := range w.ranges {
		if !c.layers[x.layer].Generated {
			c.later.add(x.layer, x.off, x.off+x.n)
			c.laterChanged = true
		}
	}
}

// laterReads returns the ranges from recordLater, or an empty profile if it recorded nothing since the last call. It is
// called when the mount is idle.
func (c *capture) laterReads() (p Profile) {
	if c == nil {
		return p
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.abandoned.CompareAndSwap(true, false) || c.later.exceedsWarm() {
		c.later = coverage{}
	} else if c.laterChanged {
		p.Ranges = slices.Clone(c.later.ranges)
	}
	c.laterChanged = false
	return p
}

// write writes the file from the pieces as they come.
func (c *capture) write(w io.Writer) error {
	out, err := newWarmWriter(w)
	for p := range c.pieces {
		if err == nil {
			err = out.add(p.layer, p.off, p.b)
		}
		pieceBuffers.Put((*[WarmPiece]byte)(p.b[:WarmPiece]))
	}
	if err != nil {
		return err
	}
	c.mu.Lock()
	worth := c.commit
	c.mu.Unlock()
	if !worth {
		return errNotKept
	}
	return out.end(c.layers)
}

// stop stops capturing data. The file is kept only if commit is true. The caller holds mu.
func (c *capture) stop(commit bool) {
	if c.stopped.CompareAndSwap(false, true) && c.pieces != nil {
		c.commit = commit
		close(c.pieces)
	}
}

// abandon discards the capture, because the current reads are not a program's startup.
func (c *capture) abandon() {
	if c == nil || !c.abandoned.CompareAndSwap(false, true) {
		return
	}
	c.mu.Lock()
	c.stop(false)
	c.mu.Unlock()
}

// finish completes the warm file, waits until it is stored and returns it. It returns nil if there is none.
func (c *capture) finish() (*os.File, error) {
	if c == nil {
		return nil, nil
	}
	c.mu.Lock()
	c.stop(true)
	ended := c.result
	c.mu.Unlock()
	if ended == nil {
		return nil, nil
	}
	k := <-ended
	return k.f, k.err
}
