package inflate

import "sync"

const (
	chunkSize = 2 << 20   // compressed bytes per chunk, except in tests; in a large chunk, less of the output needs markers
	pieceSize = 1 << 20   // approximate decompressed bytes per piece
	maxPieces = 16        // pieces per chunk, on average, above which decoding falls back to one core
	stepSize  = 128 << 10 // bytes that a worker decodes between checks of the shared state
)

// wideSize returns how many bytes each of n workers may decode with markers before it must wait for the window. The rest of such a
// chunk is decoded only after the previous one, which limits many workers. Few gain more by waiting, since markers halve their speed.
func wideSize(n int) int { return min(max(2, n/2), 12) << 20 }

// A piece is a buffer of decompressed data, buf[windowSize:][:n], preceded by its window.
type piece struct {
	buf [windowSize + pieceSize + maxMatch + slack]byte
	n   int
	crc uint32
}

var pieces = sync.Pool{New: func() any { return new(piece) }}

// newPiece returns an empty piece, which free releases.
func (w *workerPool) newPiece() *piece {
	w.pieces.Add(1)
	p := pieces.Get().(*piece)
	p.n, p.crc = 0, 0
	return p
}

func (w *workerPool) free(p *piece) {
	w.pieces.Add(-1)
	pieces.Put(p)
}

// A window holds up to 32 KiB of output that precede a position, in the last n bytes of b.
type window struct {
	b [windowSize]byte
	n int
}

// A seekPoint is a position in a chunk from which decompression can resume.
type seekPoint struct {
	bit  int64 // offset in the file of the next bit
	out  int64 // inflated offset in the chunk
	ends int   // number of gzip members that end in the chunk before this point
}

// A memberEnd is where a member ends.
type memberEnd struct {
	out       int64  // inflated offset in the chunk
	crc, size uint32 // from its trailer
}

// A chunk is the part of the file that one worker decompresses. Decoding runs from where the previous chunk's decoding
// ended to the first block boundary at or after end.
type chunk struct {
	index int
	begin int64 // offset in the file of its first byte
	end   int64 // offset in the file of the next chunk; effectively infinite for the last
	next  *chunk

	// Guarded by workerPool.mu.
	from  int64 // bit offset at which the previous chunk ends, or -1; tentative until known is closed
	guess int64 // bit offset at which speculative decoding began, or -1

	window window        // at from; set before known is closed
	known  chan struct{} // closed when from and window are final

	// The outcome, set before done is closed.
	done       chan struct{}
	ok         bool // the fields below are valid; if false, the Reader decodes the chunk sequentially
	pieces     []*piece
	seekPoints []seekPoint
	ends       []memberEnd
	finish     int64 // bit at which the chunk ends
	ended      bool  // the chunk ends after a trailer that is not followed by a valid header
}

func newChunk(index int, begin, size int64) *chunk {
	return &chunk{
		index: index, begin: begin, end: begin + size, from: -1, guess: -1,
		known: make(chan struct{}), done: make(chan struct{}),
	}
}

// freeAll gives c's pieces back.
func (w *workerPool) freeAll(c *chunk) {
	for _, p := range c.pieces {
		w.free(p)
	}
	c.pieces = nil
}

// isKnown reports whether from and window are final.
func (c *chunk) isKnown() bool {
	select {
	case <-c.known:
		return true
	default:
		return false
	}
}
