package lazyfs

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

// newUnit adds a cache entry for id, which is neither loaded nor queued yet.
func (s *Server) newUnit(id unitID) *unit {
	u := &unit{id: id}
	if id.source() == warmSource {
		u.size = s.warm.Load().size(id.index())
	} else {
		span := s.spans.of(id).ztoc.Span(id.index())
		u.size, u.compressedSize = span.Out.Len(), span.Blob.Len()
	}
	s.units[id] = u
	return u
}

// isLocal reports whether a unit can be loaded without the network.
func (s *Server) isLocal(id unitID) bool {
	return id.source() == warmSource || s.spans.of(id).has(id.index())
}

// demand queues u, which is not ready, for a waiting reader, or raises its priority if it is already loading. urgent
// puts it at the front of the queue.
func (s *Server) demand(u *unit, urgent bool) {
	if u.state == loading {
		if u.fetching && !u.promoted {
			u.promoted = true
			go s.promote(u)
		}
		u.demand = true
		return
	}
	if u.demand && !urgent {
		return
	}
	u.demand = true
	l := &s.remote
	if s.isLocal(u.id) {
		l = &s.local
	}
	if urgent {
		l.q.pushFront(u)
	} else {
		l.q.push(u)
	}
}

// loadAhead queues a unit for read-ahead and charges it to budget. It returns false if the unit is already cached,
// queued or loading.
func (s *Server) loadAhead(id unitID, budget *int64) bool {
	if s.units[id] != nil {
		return false
	}
	u := s.newUnit(id)
	u.budget = budget
	*budget += u.size
	s.prefetch.q.push(u)
	return true
}

// An uncachedReader is Blobs that keep nothing, so that reading a range again would fetch it again.
type uncachedReader interface {
	// AwaitPrefetch gives a running prefetch time to finish, and reports whether to restart it with demand priority if it has not.
	AwaitPrefetch(ctx context.Context) bool
}

// promote raises a running prefetch to demand priority by reading the same range, which Blobs merges with it. The data
// is discarded, so a small buffer is enough. If another process on the node fetched the bytes meanwhile, the prefetch
// may still be waiting for the request that it joined, so promote cancels it afterwards and fetch retries.
func (s *Server) promote(u *unit) {
	from := s.spans.of(u.id)
	r := from.ztoc.Span(u.id.index()).Blob
	if blobs, ok := from.blobs.(uncachedReader); ok {
		if !blobs.AwaitPrefetch(s.ctx) {
			return
		}
		r = ztoc.Range{}
	}
	buf := make([]byte, min(r.Len(), 64<<10))
	for r.Start < r.End {
		p := buf[:min(int64(len(buf)), r.Len())]
		if from.blobs.ReadAt(s.ctx, from.ref, p, r.Start, ztoc.Demand) != nil {
			return
		}
		r.Start += int64(len(p))
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	u.cancelPrefetch()
}

// startLoads starts as many workers as the load classes allow. A worker exits when there is no more work.
func (s *Server) startLoads() {
	if s.closed {
		return
	}
	s.advanceReplay()
	for {
		u := s.nextLoad()
		if u == nil {
			return
		}
		s.working.Add(1)
		go s.work(u)
	}
}

// nextLoad dequeues the next unit to load, trying local demand, remote demand and prefetch in that order.
func (s *Server) nextLoad() *unit {
	if s.closed {
		return nil
	}
	for _, l := range [...]*loadClass{&s.local, &s.remote, &s.prefetch} {
		if u := l.take(); u != nil {
			return u
		}
	}
	return nil
}

var scratches = sync.Pool{New: func() any { return newScratch() }}

// work loads u, resumes the reads that wait for it, and continues with the next unit.
func (s *Server) work(u *unit) {
	defer s.working.Done()
	w := scratches.Get().(*scratch)
	defer scratches.Put(w)
	for u != nil {
		err := s.load(u)

		s.mu.Lock()
		waiting := u.first
		u.first, u.last = nil, nil
		for m := waiting; m != nil; m = m.next {
			m.on = nil
			delete(s.parked, m.unique)
			s.endWait(m)
			if m.internal != nil && !m.done {
				if err == nil {
					u.refs++
				}
				m.internal <- err
			}
		}
		u.class.workers--
		u.class.bytes -= u.compressedSize
		u.class = nil
		if err == nil {
			u.state = ready
			u.refs++
			s.link(u)
			s.stats.inflated.Add(1)
			s.stats.inflatedBytes.Add(u.size)
			if !u.demand {
				s.stats.aheadInflated.Add(1)
			}
		} else {
			delete(s.units, u.id)
			s.uncharge(u)
		}
		s.startLoads()
		s.mu.Unlock()

		for m := waiting; m != nil; {
			next := m.next
			if m.internal == nil {
				s.resume(w, m, err)
			}
			m = next
		}

		s.mu.Lock()
		if err == nil {
			u.refs--
		}
		u = s.nextLoad()
		s.mu.Unlock()
	}
}

// errReplan says that a piece of the warm file or a donor's span has failed, and is not offered again. Readers fall back
// to the layer's own spans.
var errReplan = errors.New("a cached copy is unusable")

// maxRejects limits the retries of one load after digest mismatches, even if Blobs would allow more.
const maxRejects = 8

// load fetches, verifies and decompresses u, and leaves the result in u.buf.
func (s *Server) load(u *unit) error {
	if u.id.source() == warmSource {
		return s.loadWarm(u)
	}
	from := s.spans.of(u.id)
	err := s.loadSpan(u, from)
	if err == nil || !from.donor {
		return err
	}
	s.spans.abandon(u.id)
	if s.ctx.Err() == nil && s.logged.first("donor") {
		s.log.Warn("a layer of an earlier image is corrupt or was evicted; reading the affected files from this image's layer", "error", err)
	}
	return errReplan
}

func (s *Server) loadSpan(u *unit, from *source) error {
	span := from.ztoc.Span(u.id.index())
	packed, err := s.compressed.get(int(span.Blob.Len()))
	if err != nil {
		return err
	}
	defer s.compressed.put(packed)
	for try := 0; ; try++ {
		if err := s.fetch(u, from, packed, span.Blob.Start); err != nil {
			return fmt.Errorf("layer %s: %w", from.ref.Digest, err)
		}
		s.stats.fetchedBytes.Add(int64(len(packed)))
		fetched := &fetchedSpan{unit: u, index: from.ztoc, packed: packed}
		s.acquireCPU(fetched)
		buf, err := s.reserve(u)
		if err != nil {
			s.releaseCPU()
			return err
		}
		began := time.Now()
		s.hashTogether(fetched)
		err = fetched.inflate(buf)
		s.stats.inflateTime.Add(int64(time.Since(began)))
		s.releaseCPU()
		if err == nil {
			u.buf = buf
			return nil
		}
		s.unreserve(buf)
		if !errors.Is(err, ztoc.ErrMismatch) {
			return fmt.Errorf("layer %s, span %d: %w", from.ref.Digest, u.id.index(), err)
		}
		s.stats.rejected.Add(1)
		if e := from.blobs.Reject(from.ref, span.Blob, err); e != nil || from.donor || try == maxRejects {
			return fmt.Errorf("layer %s, span %d: %w", from.ref.Digest, u.id.index(), errors.Join(e, err))
		}
	}
}

// fetch reads u's compressed bytes, at demand priority if a reader waits for it and at prefetch priority otherwise.
func (s *Server) fetch(u *unit, from *source, p []byte, off int64) error {
	s.mu.Lock()
	u.fetching = true
	if u.demand {
		u.promoted = true // it starts at demand priority
		s.mu.Unlock()
		return from.blobs.ReadAt(s.ctx, from.ref, p, off, ztoc.Demand)
	}
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	u.cancelPrefetch = cancel
	s.mu.Unlock()
	err := from.blobs.ReadAt(ctx, from.ref, p, off, ztoc.Prefetch)
	if err != nil && ctx.Err() != nil && s.ctx.Err() == nil { // canceled by promote
		return from.blobs.ReadAt(s.ctx, from.ref, p, off, ztoc.Demand)
	}
	return err
}

// loadWarm reads and verifies a piece of the warm file. If the piece is corrupt, its readers plan again and use spans.
func (s *Server) loadWarm(u *unit) error {
	buf, err := s.reserve(u)
	if err != nil {
		return err
	}
	if err := s.warm.Load().read(buf, u.id.index()); err != nil {
		s.unreserve(buf)
		s.stats.warmBad.Add(1)
		if s.logged.first("warm") {
			if !errors.Is(err, io.EOF) { // eviction truncates it
				s.log.Warn("cached startup data is corrupt; reading the affected parts from the layers", "error", err)
			}
			if s.cfg.DropWarm != nil {
				s.cfg.DropWarm()
			}
		}
		return errReplan
	}
	s.stats.warmPieces.Add(1)
	u.buf = buf
	return nil
}

// reserve allocates a buffer for u, evicting other units if necessary.
func (s *Server) reserve(u *unit) ([]byte, error) {
	size := int64(sizeClass(int(u.size)))
	s.mu.Lock()
	free := s.makeRoom(size)
	s.bytes += size
	s.mu.Unlock()
	for _, b := range free {
		s.inflated.put(b)
	}
	buf, err := s.inflated.get(int(u.size))
	s.mu.Lock()
	s.bytes += int64(cap(buf)) - size
	s.mu.Unlock()
	return buf, err
}

func (s *Server) unreserve(buf []byte) {
	s.mu.Lock()
	s.bytes -= int64(cap(buf))
	s.mu.Unlock()
	s.inflated.put(buf)
}

// drain waits for the workers of a Serve that is ending, and gives the memory back.
func (s *Server) drain() {
	s.mu.Lock()
	s.closed = true
	s.mu.Unlock()
	s.working.Wait()
	s.dropCache()
}

// dropCache evicts all unreferenced units and returns free buffers to the system.
func (s *Server) dropCache() {
	s.mu.Lock()
	limit := s.limit
	s.limit = 0
	free := s.makeRoom(0)
	s.limit = limit
	s.mu.Unlock()
	for _, b := range free {
		s.inflated.put(b)
	}
	s.inflated.trim()
	s.compressed.trim()
}
