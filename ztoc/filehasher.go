package ztoc

import (
	"cmp"
	"crypto/sha256"
	"slices"
	"sync"

	"github.com/muster-hpc/muster/internal/multisha"
)

// fileBacklog limits the bytes that wait for a free vector lane. The limit is enough to fill eight lanes with the chunks of a large file.
const fileBacklog = 4 * DigestChunk

// coresPerHasher is how many decompressing cores justify one more that hashes files.
const coresPerHasher = 8

// A fileHasher computes FileDigests during a Build. The tar reader's goroutine announces entries and passes on what it
// reads. The workers take turns, each with whole ranges of about a DigestChunk together.
type fileHasher struct {
	pending []Range // announced, and not yet passed completely
	batch   hashBatch
	workers []hashWorker
	running sync.WaitGroup
	turn    int   // the worker that gets the batch
	given   int64 // bytes of complete ranges in this turn
}

type hashWorker struct {
	batches chan hashBatch
	digests FileDigests // owned by its goroutine until that has ended
}

// A hashBatch is the content of consecutive ranges. The first may have begun in an earlier batch.
type hashBatch struct {
	data *buffer
	ends []rangeEnd
}

type rangeEnd struct {
	at int // in the batch's data
	of Range
}

func newFileHasher(cores int) *fileHasher {
	h := &fileHasher{workers: make([]hashWorker, 1+cores/coresPerHasher)}
	for i := range h.workers {
		// Several workers run at once only if each can buffer its turn.
		h.workers[i].batches = make(chan hashBatch, min(8*len(h.workers), DigestChunk/bufferSize))
		h.running.Go(h.workers[i].run)
	}
	h.begin()
	return h
}

func (h *fileHasher) begin() {
	h.batch = hashBatch{data: newBuffer()}
	h.batch.data.b = h.batch.data.b[:0]
}

// expect announces an entry whose content has not been passed yet.
func (h *fileHasher) expect(e *Entry) {
	switch {
	case e.Type != TypeReg:
	case e.Sparse == nil:
		h.pending = append(h.pending, Range{e.Offset, e.Offset + e.Size})
	default:
		for _, x := range e.Sparse {
			h.pending = append(h.pending, Range{x.Offset, x.Offset + x.Len})
		}
	}
	h.pending = slices.DeleteFunc(h.pending, Range.Empty)
}

// pass takes the next bytes of the decompressed layer, which are at off.
func (h *fileHasher) pass(b []byte, off int64) {
	left := Range{off, off + int64(len(b))}
	for len(h.pending) > 0 {
		next := &h.pending[0]
		chunk := Range{next.Start, min(next.End, next.Start+DigestChunk)}
		part := chunk.Intersect(left)
		if part.Empty() {
			return
		}
		data := h.batch.data
		part.End = min(part.End, part.Start+int64(bufferSize-len(data.b)))
		data.b = append(data.b, b[part.Start-off:part.End-off]...)
		left.Start = part.End
		if part.End == chunk.End {
			h.batch.ends = append(h.batch.ends, rangeEnd{len(data.b), chunk})
			next.Start = chunk.End
			h.given += chunk.Len()
		}
		if next.Empty() {
			h.pending = h.pending[1:]
		}
		turnEnds := h.given >= DigestChunk
		if turnEnds || len(data.b) == bufferSize {
			h.workers[h.turn].batches <- h.batch
			h.begin()
		}
		if turnEnds {
			h.turn, h.given = (h.turn+1)%len(h.workers), 0
		}
	}
}

func (h *hashWorker) run() {
	queue := multisha.NewQueue(fileBacklog, func(i int, sum [sha256.Size]byte) { h.digests[i].Sum = sum })
	for batch := range h.batches {
		at := 0
		for _, end := range batch.ends {
			h.digests = append(h.digests, FileDigest{Range: end.of})
			queue.Write(batch.data.b[at:end.at], batch.data.retain())
			queue.End()
			at = end.at
		}
		queue.Write(batch.data.b[at:], batch.data)
	}
	queue.Flush()
}

// finish ends the workers and returns the digests. h may be nil.
func (h *fileHasher) finish() FileDigests {
	if h == nil {
		return nil
	}
	h.workers[h.turn].batches <- h.batch
	for i := range h.workers {
		close(h.workers[i].batches)
	}
	h.running.Wait()
	all := FileDigests{}
	for _, w := range h.workers {
		all = append(all, w.digests...)
	}
	slices.SortFunc(all, func(a, b FileDigest) int { return cmp.Compare(a.Start, b.Start) })
	return all
}
