package lazyfs

import (
	"bytes"
	"context"
	"slices"

	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

// A stream tracks sequential reads of a layer: either one large file, or a directory tree read file by file, since
// readdir order is layer order. Two readers of the same range count as one stream.
type stream struct {
	layer        int
	from         int64       // starting offset in the decompressed layer
	next         int64       // offset just past the furthest read
	bytesRead    int64       // bytes read sequentially so far
	libraryBytes int64       // of these, in shared libraries, which belong to startup at any size
	skipped      int64       // unread bytes before next, whose requests may arrive out of order
	row          tree.Row    // the file read last
	named        tree.Row    // the last file whose name was examined
	inLibrary    bool        // that file is a shared library
	files        int         // number of files read, capped at 2
	loadedTo     int64       // spans up to this offset are cached or being loaded
	prefetchedTo int64       // Blobs has been asked to prefetch up to this offset
	lastUsed     uint64      // cache.clock at the last read
	bulk         *layerRange // the range excluded from the profile, or nil
}

const (
	streamStart     = 1 << 20   // sequential bytes after which read-ahead starts; more than one page fault reads
	streamConfirmed = 8 << 20   // sequential bytes after which a stream is likely to continue
	streamSlack     = 256 << 10 // gap that a stream may skip, for tar headers and files already in the page cache
	reorderDepth    = 4         // requests arrive out of order, so a gap of this many request sizes is allowed too
	streamBack      = 2 << 20   // distance that a stream may move backwards, also because of reordering
	fetchAhead      = 64 << 20  // maximum prefetch distance, in decompressed bytes
	fetchStep       = 4 << 20   // prefetches are batched to at least this size
	shortAheadPart  = 16        // see Config.ShortReadAhead
)

// streamBudget limits the decompressed bytes loaded ahead of all streams. replayBudget does the same for the profile.
func (c *cache) streamBudget() int64 { return c.limit * 3 / 8 }
func (c *cache) replayBudget() int64 { return c.limit * 3 / 8 }

// needsRefill reports whether to queue more spans when so many bytes of a window are already loaded ahead. If spans are hashed in
// batches, it waits until a third of the window is free, because spans that are queued one by one never form a batch.
func (c *cache) needsRefill(ahead, window int64) bool {
	return c.batchSize == 1 || ahead <= window*2/3
}

// readAhead updates the streams with a read and queues the data that is likely to be read next. left is the number of
// bytes from the start of the read to the end of the file. newData is scratch.newData.
//
// It reports whether the read is part of a long sequential read of one file, which is not typical of program startup.
func (s *Server) readAhead(ranges []layerRange, row tree.Row, left int64, newData bool) (long bool) {
	for _, x := range ranges {
		st := s.streamAt(x, row)
		st.lastUsed = s.clock
		s.clock++
		before := st.bytesRead
		if gain := x.off + x.n - st.next; gain > 0 {
			read := min(gain, x.n)
			st.bytesRead += read
			st.skipped += gain - read
			st.next += gain
		} else if late := min(st.skipped, x.n); late > 0 {
			st.bytesRead += late
			st.skipped -= late
		}
		if st.row != row {
			st.row, st.files = row, 2
		}
		if st.bytesRead > streamConfirmed && st.named != row {
			st.named, st.inLibrary = row, s.isLibrary(row)
		}
		if st.inLibrary {
			st.libraryBytes += st.bytesRead - before
		}
		if st.bytesRead > bulkRead {
			s.capture.abandon()
		}
		if st.bytesRead-st.libraryBytes > bulkRead {
			st.bulk = s.recorder.excludeBulk(st.bulk, st.layer, st.from, st.next)
		}
		long = long || st.bytesRead > longRead && st.files == 1
		if st.bytesRead < streamStart {
			if newData {
				s.loadNeighbor(x)
			}
			continue
		}
		limit := inflatedSize(s.layers[x.layer])
		if st.files == 1 {
			limit = min(limit, x.off+left)
		}
		s.extendStream(st, limit)
	}
	return long
}

// isLibrary reports whether a file is named like a shared library.
func (s *Server) isLibrary(row tree.Row) bool {
	var buf [256]byte
	path := s.table.AppendPath(buf[:0], row)
	name := path[bytes.LastIndexByte(path, '/')+1:]
	return bytes.HasSuffix(name, []byte(".so")) || bytes.Contains(name, []byte(".so."))
}

func (s *Server) streamAt(x layerRange, row tree.Row) *stream {
	slack, back := max(streamSlack, reorderDepth*x.n), max(streamBack, reorderDepth*x.n)
	oldest := &s.streams[0]
	for i := range s.streams {
		st := &s.streams[i]
		if st.bytesRead > 0 && st.layer == x.layer && x.off >= st.next-back && x.off <= st.next+slack {
			return st
		}
		if st.lastUsed < oldest.lastUsed {
			oldest = st
		}
	}
	*oldest = stream{layer: x.layer, from: x.off, next: x.off, row: row, files: 1, loadedTo: x.off, prefetchedTo: x.off}
	return oldest
}

// extendStream loads a quarter of what st has read ahead of it, and at least the next span, within the budget. A
// starting program has many short streams, so short streams skip spans that are probably in the page cache, and leave
// the profile's spans to the replay.
func (s *Server) extendStream(st *stream, limit int64) {
	if here, _ := s.unitAt(st.layer, st.next-1); s.profiled[here] && st.bytesRead < longRead {
		return
	}
	window, distance := st.bytesRead/4, 4*st.bytesRead
	if s.cfg.ShortReadAhead {
		window, distance = st.bytesRead/shortAheadPart, st.bytesRead/shortAheadPart
	}
	window = min(window, s.streamBudget())
	at := max(st.loadedTo, st.next)
	warm := s.inWarm(st.layer, st.next-1)
	refill := s.needsRefill(at-st.next, window)
	for refill && at < limit && s.aheadOfStreams < s.streamBudget() {
		id, end := s.unitAt(st.layer, at)
		if id == zeroUnit || (warm && id.source() != warmSource) || (at >= st.next+window && st.loadedTo > st.next) {
			break
		}
		if st.bytesRead >= streamConfirmed || !s.wasRead(id) {
			s.loadAhead(id, &s.aheadOfStreams)
		}
		at = end
		st.loadedTo = end
	}
	if s.spans.list[st.layer].prefetcher == nil || warm || st.files == 1 && limit-st.next < fetchStep {
		return
	}
	to := min(limit, st.next+min(distance, fetchAhead))
	if from := max(st.prefetchedTo, at); to >= from+fetchStep || (to == limit && to > from) {
		st.prefetchedTo = to
		layer := st.layer // st may only be accessed under s.mu
		if !s.closed {    // the goroutine reads the layer indexes, which are unmapped after Serve
			s.working.Go(func() { s.fetchAhead(s.spans.unitsIn(layer, ztoc.Range{Start: from, End: to})) })
		}
	}
}

// inWarm reports whether a byte of a layer is in the warm file. If so, read-ahead stops where the warm data ends: the
// previous run did not read further, so this one probably will not either.
func (s *Server) inWarm(layer int, off int64) bool {
	piece, _, _ := s.warm.Load().find(layer, off)
	return piece >= 0
}

const (
	missBudget      = 6 << 20 // limit on unread decompressed bytes loaded speculatively after misses
	warmAhead       = 2 << 20 // read-ahead distance in the warm file
	neighborHistory = 64      // neighbor loads after which the hit statistics are halved
)

// loadNeighbor speculatively loads the span after x, if that span is local and a CPU is free. Programs issue one read
// at a time, and the next is often adjacent. Speculation pauses while fewer than one in three such spans get read.
func (s *Server) loadNeighbor(x layerRange) {
	here, end := s.unitAt(x.layer, x.off+x.n-1)
	if here.source() == warmSource {
		s.readAheadWarm(here.index())
		return
	}
	if s.freeCPUs == 0 || s.profiled[here] || s.aheadOfMisses >= missBudget {
		return
	}
	if s.neighborLoads >= neighborHistory/4 && s.neighborHits*3 < s.neighborLoads {
		if s.neighborLoads++; s.neighborLoads >= neighborHistory { // it may be worth trying again
			s.neighborLoads, s.neighborHits = neighborHistory/8, neighborHistory/24
		}
		return
	}
	id, _ := s.unitAt(x.layer, end)
	if id == zeroUnit || s.units[id] != nil || s.wasRead(id) || here.source() != id.source() || !s.isLocal(id) {
		return
	}
	s.loadAhead(id, &s.aheadOfMisses)
	if s.neighborLoads++; s.neighborLoads >= neighborHistory {
		s.neighborLoads, s.neighborHits = s.neighborLoads/2, s.neighborHits/2
	}
}

// readAheadWarm loads the pieces that follow piece in the warm file, which stores them in the order of first access.
func (s *Server) readAheadWarm(piece int) {
	w := s.warm.Load()
	for n := int64(0); n < warmAhead && s.aheadOfMisses < missBudget; n += w.size(piece) {
		if piece++; piece >= w.len() {
			return
		}
		if !w.corrupt[piece].Load() {
			s.loadAhead(unitOf(warmSource, piece), &s.aheadOfMisses)
		}
	}
}

// appendRange appends x to r, or merges it into the last range if they touch.
func appendRange(r []ztoc.Range, x ztoc.Range) []ztoc.Range {
	if n := len(r); n > 0 && x.Start <= r[n-1].End && x.Start >= r[n-1].Start {
		r[n-1].End = max(r[n-1].End, x.End)
		return r
	}
	return append(r, x)
}

// inflatedSize is the length of an inflated layer in bytes.
func inflatedSize(l Layer) int64 {
	if n := l.Ztoc.NumSpans(); n > 0 {
		return l.Ztoc.Span(n - 1).Out.End
	}
	return 0
}

// unitAt returns the unit that supplies byte off of a layer, and the offset up to which it does. It returns zeroUnit if
// there is none.
func (s *Server) unitAt(layer int, off int64) (unitID, int64) {
	if piece, _, have := s.warm.Load().find(layer, off); piece >= 0 {
		return unitOf(warmSource, piece), off + have
	}
	id, _, n := s.spans.locate(layer, off)
	return id, off + n
}

// A replay is a profile being loaded ahead of its readers.
type replay struct {
	units []unitID
	at    int
}

// startReplay starts loading the spans of the configured profile.
func (s *Server) startReplay() {
	s.warm.Load().advise()
	beginning, rest := s.cfg.Profile.split(MaxProfileBytes)
	seen := map[unitID]bool{}
	first := s.unseenUnits(beginning, seen)
	s.fetchAhead(first)
	later := s.unseenUnits(rest, seen)
	s.working.Go(func() { s.fetchAhead(s.notLocal(later)) }) // queueing gigabytes would delay the first reply
	s.mu.Lock()
	defer s.mu.Unlock()
	s.replay.units = slices.Concat(first, later)
	s.startLoads()
}

// notLocal leaves out the cached units. Prefetching those would read them into the page cache, also for a short command.
func (s *Server) notLocal(units []unitID) []unitID {
	return slices.DeleteFunc(slices.Clone(units), s.isLocal)
}

// Ahead prefetches the ranges of p in order, after those of earlier calls. Only the first spans are also decompressed,
// up to the replay budget: a predicted order is imprecise, so further spans would be evicted before they are read.
// Ahead waits until Serve runs, but does not wait for the data.
func (s *Server) Ahead(ctx context.Context, p Profile) {
	if s.waitServing(ctx) != nil {
		return
	}
	units := s.unitsOf(p)
	s.fetchAhead(units)
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, id := range units {
		if s.predictedBytes < s.replayBudget() && s.units[id] == nil && !s.wasRead(id) {
			s.loadAhead(id, &s.aheadOfReplay)
			s.predictedBytes += s.units[id].size
		}
	}
	s.startLoads()
}

// waitServing waits until Serve runs.
func (s *Server) waitServing(ctx context.Context) error {
	select {
	case <-s.serving:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// minReplayGap is the smallest part of a profile, missing from the warm file, for which a span is loaded ahead. Smaller
// parts are expected: a profile is rounded to pages and has small gaps closed, while the warm file holds exactly what
// was read.
const minReplayGap = 64 << 10

// unitsOf returns the units that hold the ranges of p, in order and without duplicates.
func (s *Server) unitsOf(p Profile) []unitID { return s.unseenUnits(p, map[unitID]bool{}) }

// unseenUnits is unitsOf without the units in seen, to which it adds the result.
func (s *Server) unseenUnits(p Profile, seen map[unitID]bool) (units []unitID) {
	for _, r := range p.Ranges {
		if r.Layer < 0 || r.Layer >= len(s.layers) {
			continue
		}
		for at, end := max(r.Start, 0), min(r.End, inflatedSize(s.layers[r.Layer])); at < end; {
			id, next := s.unitAt(r.Layer, at)
			if id == zeroUnit {
				break
			}
			next = min(next, end)
			if w := s.warm.Load(); w != nil && id.source() != warmSource {
				_, _, gap := w.find(r.Layer, at)
				next = min(next, at+gap)
				if next-at < minReplayGap {
					at = next
					continue
				}
			}
			if !seen[id] {
				seen[id] = true
				units = append(units, id)
			}
			at = next
		}
	}
	return units
}

// fetchAhead asks Blobs to prefetch the compressed bytes of units.
func (s *Server) fetchAhead(units []unitID) {
	var ranges []ztoc.Range
	for i, id := range units {
		if id.source() == warmSource || s.spans.of(id).prefetcher == nil {
			continue
		}
		from := s.spans.of(id)
		ranges = appendRange(ranges, from.ztoc.Span(id.index()).Blob)
		if i == len(units)-1 || units[i+1].source() != id.source() {
			from.prefetcher.Prefetch(s.ctx, from.ref, ranges)
			ranges = nil
		}
	}
}

// wasRead reports whether id is a span of which any part has been requested by a reader.
func (c *cache) wasRead(id unitID) bool {
	return id.source() != warmSource && c.touched[id.source()].has(id.index())
}

// advanceReplay queues more of the profile until the unread units fill the replay budget. It skips spans that readers
// have already reached.
func (s *Server) advanceReplay() {
	r := &s.replay
	if !s.needsRefill(s.aheadOfReplay, s.replayBudget()) {
		return
	}
	for r.at < len(r.units) && s.aheadOfReplay < s.replayBudget() {
		id := r.units[r.at]
		r.at++
		if !s.wasRead(id) {
			s.loadAhead(id, &s.aheadOfReplay)
		}
	}
	if r.at > 0 && r.at == len(r.units) {
		*r = replay{}
	}
}
