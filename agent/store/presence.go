package store

import (
	"errors"
	"fmt"
	"math/bits"
	"runtime"
	"runtime/debug"
	"sync/atomic"

	"github.com/muster-hpc/muster/ztoc"
)

// BlockSize is the granularity at which presence is tracked, in bytes. The last block of a blob may be shorter.
const BlockSize = 4 << 10

const (
	wordBlocks = 32                     // blocks per word
	wordBytes  = wordBlocks * BlockSize // 128 KiB of a blob
)

// presence is the table of a blob's cached blocks, in memory that all processes share.
//
// Each word is generation<<32 | bitmap. The generation is normally even. While an evictor frees a word's blocks, the
// word is locked: its generation is odd and its bitmap is zero. A killed evictor leaves it locked until unlockWords is
// called.
type presence struct {
	words []uint64
	size  int64 // of the blob
}

// wordsFor is the number of words for a blob of size bytes.
func wordsFor(size int64) int64 { return (size + wordBytes - 1) / wordBytes }

// blocks is the number of blocks of a blob of size bytes.
func blocks(size int64) int64 { return (size + BlockSize - 1) / BlockSize }

// inner returns the blocks [lo, hi) that r covers completely.
func (m presence) inner(r ztoc.Range) (lo, hi int64) {
	lo = (r.Start + BlockSize - 1) / BlockSize
	hi = r.End / BlockSize
	if r.End >= m.size {
		hi = blocks(m.size)
	}
	return lo, max(lo, hi)
}

// outer returns the blocks [lo, hi) that overlap r.
func (m presence) outer(r ztoc.Range) (lo, hi int64) {
	lo = r.Start / BlockSize
	hi = blocks(min(r.End, m.size))
	return lo, max(lo, hi)
}

// mask returns the bits of word w that represent blocks [lo, hi).
func mask(w, lo, hi int64) uint32 {
	a := max(lo-w*wordBlocks, 0)
	b := min(hi-w*wordBlocks, wordBlocks)
	if a >= b {
		return 0
	}
	return uint32((uint64(1)<<b - 1) &^ (uint64(1)<<a - 1))
}

// load reads word w atomically.
func (m presence) load(w int64) uint64 { return atomic.LoadUint64(&m.words[w]) }

// missing returns the absent blocks that overlap r, as merged byte ranges within the blob.
func (m presence) missing(r ztoc.Range) []ztoc.Range {
	lo, hi := m.outer(r)
	var out []ztoc.Range
	add := func(a, b int64) { // a and b are block numbers
		ra := ztoc.Range{Start: a * BlockSize, End: min(b*BlockSize, m.size)}
		if n := len(out); n > 0 && out[n-1].End == ra.Start {
			out[n-1].End = ra.End
			return
		}
		out = append(out, ra)
	}
	for b := lo; b < hi; {
		w := b / wordBlocks
		end := min(hi, (w+1)*wordBlocks)
		absent := mask(w, b, end) &^ uint32(m.load(w))
		for absent != 0 {
			first := bits.TrailingZeros32(absent)
			n := bits.TrailingZeros32(^(absent >> first)) // length of the run
			add(w*wordBlocks+int64(first), w*wordBlocks+int64(first+n))
			if first+n >= 32 {
				break
			}
			absent &^= 1<<(first+n) - 1
		}
		b = end
	}
	return out
}

// snapshot appends the words that cover blocks [lo, hi) to buf.
func (m presence) snapshot(buf []uint64, lo, hi int64) []uint64 {
	for w := lo / wordBlocks; w*wordBlocks < hi; w++ {
		buf = append(buf, m.load(w))
	}
	return buf
}

// allPresent reports whether all blocks [lo, hi) are present in their snapshot snap.
func allPresent(snap []uint64, lo, hi int64) bool {
	w := lo / wordBlocks
	for i, v := range snap {
		mk := mask(w+int64(i), lo, hi)
		if uint32(v)&mk != mk {
			return false
		}
	}
	return true
}

// unchanged reports whether blocks [lo, hi) have been present continuously since snap was taken.
//
// The generations prevent an ABA race: a reader sees the bit, an evictor clears it and punches a hole, the reader reads
// zeros, and a writer sets the bit again before the reader rechecks it.
func (m presence) unchanged(snap []uint64, lo, hi int64) bool {
	w := lo / wordBlocks
	for i, v := range snap {
		now := m.load(w + int64(i))
		mk := mask(w+int64(i), lo, hi)
		if now>>32 != v>>32 || uint32(now)&mk != mk {
			return false
		}
	}
	return true
}

// mark marks blocks [lo, hi) as present, and returns how many were absent before. It skips words whose generation has
// changed since snap, and locked words, whose blocks are being evicted.
func (m presence) mark(snap []uint64, lo, hi int64) (fresh int64) {
	w := lo / wordBlocks
	for i, v := range snap {
		mk := mask(w+int64(i), lo, hi)
		for {
			now := m.load(w + int64(i))
			if now>>32 != v>>32 || now>>32&1 == 1 {
				break
			}
			if atomic.CompareAndSwapUint64(&m.words[w+int64(i)], now, now|uint64(mk)) {
				fresh += int64(bits.OnesCount32(mk &^ uint32(now)))
				break
			}
		}
	}
	return fresh
}

// drop marks blocks [lo, hi) as absent. It also advances the generation, so that a concurrent writer cannot mark the
// dropped data as present. Advancing it by two preserves the lock state.
func (m presence) drop(lo, hi int64) {
	for w := lo / wordBlocks; w*wordBlocks < hi; w++ {
		for {
			now := m.load(w)
			next := (now>>32+2)<<32 | uint64(uint32(now)&^mask(w, lo, hi))
			if atomic.CompareAndSwapUint64(&m.words[w], now, next) {
				break
			}
		}
	}
}

// lockWords clears words [lo, hi) and keeps writers from marking them until unlockWords. The caller holds the store's lock.
func (m presence) lockWords(lo, hi int64) {
	for w := lo; w < hi; w++ {
		for {
			now := m.load(w)
			if atomic.CompareAndSwapUint64(&m.words[w], now, (now>>32|1)<<32) {
				break
			}
		}
	}
}

// unlockWords unlocks words [lo, hi), including any that a killed evictor left locked. The caller holds the store's lock.
func (m presence) unlockWords(lo, hi int64) {
	for w := lo; w < hi; w++ {
		for {
			now := m.load(w)
			if now>>32&1 == 0 {
				break
			}
			if atomic.CompareAndSwapUint64(&m.words[w], now, (now>>32+1)<<32) {
				break
			}
		}
	}
}

// anyLocked reports whether an evictor has locked any word in snap.
func anyLocked(snap []uint64) bool {
	for _, v := range snap {
		if v>>32&1 == 1 {
			return true
		}
	}
	return false
}

var errMap = errors.New("cannot read the map of cached ranges")

// catchFault runs f, which accesses mapped memory, and returns a memory fault as an error instead of crashing. The
// kernel raises such a fault if the disk fails or the mapped file has been truncated.
func catchFault(f func()) (err error) {
	old := debug.SetPanicOnFault(true)
	defer func() {
		debug.SetPanicOnFault(old)
		switch r := recover().(type) {
		case nil:
		case interface {
			runtime.Error
			Addr() uintptr
		}:
			err = fmt.Errorf("%w: %w", errMap, r)
		default:
			panic(r)
		}
	}()
	f()
	return nil
}
