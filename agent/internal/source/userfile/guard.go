package userfile

import (
	"cmp"
	"context"
	"errors"
	"hash/maphash"
	"slices"
	"sync"
)

// A stamp is what changes both with a file's metadata and with a write that leaves its Version as it was.
type stamp struct {
	changeTime int64
	mount      string
}

// noStamp is that of no file.
var noStamp = stamp{mount: "none"}

// A read is a range that has been returned to a caller, or is waiting to be confirmed.
type read struct {
	off, len int64
	sum      uint64
}

var seed = maphash.MakeSeed()

func newRead(p []byte, off int64) read { return read{off, int64(len(p)), maphash.Bytes(seed, p)} }

// A guard decides which reads of a file belong to one version. It does no I/O.
type guard struct {
	mu        sync.Mutex
	valid     stamp         // under which reads are of that version
	compared  stamp         // under which the file had the bytes of this node's earlier reads
	comparing chan struct{} // closed when the running comparison ends; nil without one
	begun     int           // number of comparisons
	passed    int           // number of the last one that found the file equal
	changed   bool          // stays set even if the modification time is restored
	reads     []read
	witness   Witness
}

func (g *guard) setWitness(w Witness) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.witness = w
}

func (g *guard) getWitness() Witness {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.witness
}

func (g *guard) reset(s stamp) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.valid, g.compared = s, s
}

// current returns the stamp under which reads are valid.
func (g *guard) current() (stamp, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.changed {
		return noStamp, ErrChanged
	}
	return g.valid, nil
}

// header returns the shortest read of the file's beginning.
func (g *guard) header() (shortest read, found bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, r := range g.reads {
		isShorter := !found || r.len < shortest.len
		if r.off == 0 && r.len >= minHeader && isShorter {
			shortest, found = r, true
		}
	}
	return shortest, found
}

// reject makes all further reads fail, and returns their error.
func (g *guard) reject() error {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.changed = true
	return ErrChanged
}

// accept makes reads valid under s, unless a later comparison has begun.
func (g *guard) accept(s stamp) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.compared == s {
		g.valid = s
	}
}

// record remembers r, and reports whether it is valid without a comparison. before is the result of current before r was
// read, and after the file's stamp afterwards.
func (g *guard) record(before, after stamp, r read) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if len(g.reads) == cap(g.reads) { // what is not cached may be read again and again
		slices.SortFunc(g.reads, func(a, b read) int { return cmp.Or(cmp.Compare(a.off, b.off), cmp.Compare(a.len, b.len)) })
		g.reads = slices.Compact(g.reads)
		g.reads = slices.Grow(g.reads, len(g.reads)/2)
	}
	g.reads = append(g.reads, r)
	if g.changed || before != g.valid {
		return false
	}
	if g.valid.mount == "" && g.valid.changeTime == after.changeTime { // a listing does not tell other nodes the mount
		g.valid, g.compared = after, after
	}
	return after == g.valid
}

// beginComparison suspends reads, and returns those to compare with the file and a function that takes the result.
// That is nil if another comparison has passed under the same stamp, or has begun after this call and passed.
func (g *guard) beginComparison(ctx context.Context, now stamp) (_ []read, end func(error), _ error) {
	g.mu.Lock()
	earlier := g.begun
	for g.comparing != nil {
		running := g.comparing
		g.mu.Unlock()
		select {
		case <-running:
		case <-ctx.Done():
			return nil, nil, context.Cause(ctx)
		}
		g.mu.Lock()
	}
	defer g.mu.Unlock()
	if g.changed {
		return nil, nil, ErrChanged
	}
	if g.compared == now || g.passed > earlier {
		return nil, nil, nil
	}
	g.begun++
	g.valid, g.compared, g.comparing = noStamp, noStamp, make(chan struct{})
	return slices.Clone(g.reads), func(err error) {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.changed = g.changed || errors.Is(err, ErrChanged)
		if err == nil {
			g.compared, g.passed = now, g.begun
		}
		close(g.comparing)
		g.comparing = nil
	}, nil
}
