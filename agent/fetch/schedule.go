package fetch

import (
	"context"
	"slices"

	"github.com/muster-hpc/muster/agent/internal/slots"
	"github.com/muster-hpc/muster/ztoc"
)

// coverOptions are the options for the requests that cover creates.
type coverOptions struct {
	group     *requestGroup
	stream    *stream
	force     bool
	storeOnly bool // the caller only needs the data stored, so data in a request's buffer counts as covered
	jump      bool // see recentReads.add
}

// cover ensures that a request will fetch every byte of need, soon enough for class cl. It reports whether it had to
// create one for an uncovered range.
func (c *Chain) cover(b *blob, need ztoc.Range, cl class, o coverOptions) (launched bool) {
	waitLimit := int64(sequentialAhead)
	if o.jump {
		waitLimit = max(demandAhead, c.link.roundTrip())
	}
	for pos := need.Start; pos < need.End; {
		i := b.at(pos)
		if i < len(b.requests) && b.requests[i].pos <= pos {
			f := b.requests[i]
			stalled := c.o.PatientPrefetch && f.stalled()
			tooSlow := stalled || f.tooFarBehind(pos, waitLimit)
			if cl == demand && tooSlow {
				c.splitForDemand(f, ztoc.Range{Start: pos, End: min(need.End, f.end)})
				continue
			}
			if cl == streaming && f.class == prefetch && f.state == queued {
				f.class = streaming // its old place in the queue is skipped
				c.queue[streaming] = append(c.queue[streaming], f)
			}
			f.notify()
			pos = f.end
			continue
		}
		end := need.End
		if i < len(b.requests) {
			if f := b.requests[i]; o.storeOnly && !f.unstored && f.base <= pos {
				pos = f.pos
				continue
			}
			end = min(end, b.requests[i].pos)
			if f := b.requests[i]; o.storeOnly && !f.unstored {
				end = min(end, f.base)
			}
		}
		pos = c.launch(b, ztoc.Range{Start: pos, End: end}, cl, o)
		launched = true
	}
	return launched
}

// launch queues a request that includes r.Start, and returns the request's end. A small r is widened, and a large one
// may be covered only in part.
func (c *Chain) launch(b *blob, r ztoc.Range, cl class, o coverOptions) int64 {
	most := c.o.MaxDemand
	wide := r
	unit := c.unit(b)
	switch {
	case cl == streaming && c.parallel(b):
		most = c.segment()
		wide.End = min(r.Start+most, b.ref.Size)
	case cl == streaming:
		most = maxStream
		wide.End = b.ref.Size
	case b.ref.Size <= c.o.Whole:
		wide = ztoc.Range{End: b.ref.Size}
	case r.Len() < unit && !b.scattered.Load():
		wide = r.Widen(unit, b.ref.Size)
	}
	if cl == prefetch {
		most = min(prefetchStart, c.o.MaxPrefetch) // merged again when they start
	}
	out := r
	if st := b.cache.get(); st != nil && cl == demand && wide != r && wide.Start > 0 &&
		len(st.Missing(ztoc.Range{Start: wide.Start - 1, End: wide.Start})) == 0 {
		// The preceding data was needed too, so the following data probably will be.
		wide.End = min(wide.End+followUnits*c.o.Unit, b.ref.Size)
	}
	if st := b.cache.get(); st != nil && !o.force {
		wide.End = max(wide.End, min((r.End+blockSize-1)/blockSize*blockSize, b.ref.Size))
		for _, m := range st.Missing(wide) {
			if m.Start <= r.Start && r.Start < m.End {
				out = ztoc.Range{Start: max(m.Start, min(wide.Start, r.Start/blockSize*blockSize)), End: min(m.End, wide.End)}
			}
		}
	} else if cl == streaming {
		out = wide
	}
	// Exclude the ranges that other requests are fetching or have buffered.
	for _, g := range b.requests {
		switch {
		case g.end <= r.Start:
			out.Start = max(out.Start, g.end)
		case g.base > r.Start:
			out.End = min(out.End, g.base)
		default: // g has already fetched these bytes, but they were dropped
			out.Start = max(out.Start, r.Start/blockSize*blockSize)
			out.End = min(out.End, g.pos)
		}
	}
	if out.End <= r.Start {
		out = r
	}
	out.End = min(out.End, max(out.Start+most, r.Start+1))
	f := &request{b: b, class: cl, force: o.force, start: out.Start, base: out.Start, pos: out.Start, end: out.End, group: o.group, stream: o.stream}
	c.enqueue(f, false)
	return f.end
}

// unit returns the size to which a small read of b is widened.
func (c *Chain) unit(b *blob) int64 {
	u := c.o.Unit
	for 2*u <= min(b.fetchedBytes, max(c.o.MaxUnit, c.roundTrip()/2)) {
		u *= 2
	}
	return u
}

// enqueue puts a request on its blob's list and into its queue.
func (c *Chain) enqueue(f *request, first bool) {
	f.moved = make(chan struct{}, 1)
	f.group.addRef()
	f.b.requests = slices.Insert(f.b.requests, f.b.at(f.pos), f)
	if first {
		c.queue[f.class] = slices.Insert(c.queue[f.class], 0, f)
	} else {
		c.queue[f.class] = append(c.queue[f.class], f)
	}
}

// remove takes a request off its blob's list.
func (f *request) remove() {
	if f.dead {
		return
	}
	f.dead = true
	f.group.dropRef()
	f.b.requests = slices.DeleteFunc(f.b.requests, func(g *request) bool { return g == f })
}

// splitForDemand moves the unit around r from f, which is queued, stalled or far behind, into a new demand request. The
// part of f after that unit is queued again in f's class.
func (c *Chain) splitForDemand(f *request, r ztoc.Range) {
	u := r
	if r.Len() < c.o.Unit {
		u = r.Widen(c.o.Unit, f.b.ref.Size)
	} else {
		u.Start = r.Start / blockSize * blockSize
		u.End = min((r.End+blockSize-1)/blockSize*blockSize, u.Start+c.o.MaxDemand)
	}
	u = f.remaining().Intersect(u)
	end := f.end
	f.group.addRef() // keep the group alive until the parts are queued
	defer f.group.dropRef()
	f.end = u.Start
	if f.end <= f.pos && f.state == queued {
		f.remove()
	}
	f.notify()
	f.release(ztoc.Range{Start: u.Start, End: f.claimed.End})
	c.enqueue(&request{b: f.b, class: demand, force: f.force, start: u.Start, base: u.Start, pos: u.Start, end: u.End, group: f.group}, false)
	tail := ztoc.Range{Start: u.End, End: end}
	if f.stream != nil && !f.b.awaited(tail) {
		return // the stream asks again when its reader gets there
	}
	if !tail.Empty() {
		c.enqueue(&request{b: f.b, class: f.class, force: f.force, start: tail.Start, base: tail.Start, pos: tail.Start, end: tail.End, group: f.group, stream: f.stream}, true)
	}
}

// notify wakes a request that is waiting for its stream's reader or its low-water mark, so that it rechecks its state.
func (f *request) notify() {
	f.reprioritize()
	if f.body != nil {
		f.body.WakeAt(1)
	}
	select {
	case f.moved <- struct{}{}:
	default:
	}
}

// abandon cancels the requests that overlap r and are no longer needed, unless they are nearly done.
func (c *Chain) abandon(b *blob, r ztoc.Range) {
	for _, f := range slices.Clone(b.requests) {
		f.reprioritize()
		left := f.remaining()
		if left.Intersect(r).Empty() || b.awaited(left) || f.group != nil && !f.group.cancelled {
			continue
		}
		if f.state == running && (left.Len() <= nearlyDone/16 || left.Len() <= nearlyDone && f.pos > f.start) {
			continue
		}
		f.remove()
		if f.state == running {
			f.cancel()
		}
	}
}

// dispatch starts queued requests as far as the limits allow.
func (c *Chain) dispatch() {
	for !c.closed {
		f := c.next()
		if f == nil {
			return
		}
		if !c.prepare(f) || !c.claim(f) {
			continue
		}
		if f.group != nil {
			f.group.begun++
		}
		f.state = running
		pri := ztoc.Demand
		if f.class == prefetch || f.fullDownload {
			pri = ztoc.Prefetch
		}
		f.ctx, f.cancel = context.WithCancel(context.WithValue(c.ctx, priorityKey{}, pri))
		if f.class != demand {
			f.ctx, f.work = slots.Background(f.ctx)
			f.reprioritize()
		}
		c.running[f.class]++
		c.stats.OriginRequests++
		c.wg.Add(1)
		go c.runRequest(f)
	}
}

// next dequeues the first request that may start now, or returns nil.
func (c *Chain) next() *request {
	total := c.running[demand] + c.running[streaming] + c.running[prefetch]
	background := total - c.running[demand]
	for cl := range classes {
		q := c.queue[cl]
		for len(q) > 0 && (q[0].dead || q[0].class != cl || q[0].state != queued) {
			q = q[1:]
		}
		c.queue[cl] = q
		if len(q) == 0 || c.parked[cl] >= c.o.Requests {
			continue
		}
		width := c.width(cl)
		allBusy := total >= max(width, background)+c.o.Reserved // the width may have shrunk
		onlyReservedFree := cl != demand && background >= width
		if allBusy || onlyReservedFree {
			return nil
		}
		c.queue[cl] = q[1:]
		return q[0]
	}
	return nil
}

// prepare merges adjacent queued requests into f before it starts. If part of f has been cached meanwhile, it instead
// replaces f with requests for the missing ranges and returns false.
func (c *Chain) prepare(f *request) bool {
	b := f.b
	if st := b.cache.get(); st != nil && !f.force {
		all := f.remaining()
		if !isAbsent(st, all) {
			// Other processes, or requests that were split, have stored some of it.
			miss := st.Missing(all)
			b.wake(all, errAgain)
			f.group.addRef() // keep the group alive until the parts are queued
			defer f.group.dropRef()
			f.remove()
			for i := len(miss) - 1; i >= 0; i-- {
				m := all.Intersect(miss[i])
				g := *f
				g.dead, g.start, g.base, g.pos, g.end = false, m.Start, m.Start, m.Start, m.End
				c.enqueue(&g, true)
			}
			return false
		}
	}
	most := c.o.MaxDemand
	if f.class == prefetch {
		most = c.prefetchSize(f.group)
	}
	merges := func(g *request) bool {
		return g.state == queued && g.class == f.class && g.group == f.group && g.force == f.force && f.class != streaming &&
			f.end-f.pos+g.end-g.pos <= most
	}
	i := slices.Index(b.requests, f)
	for i+1 < len(b.requests) && b.requests[i+1].pos == f.end && merges(b.requests[i+1]) {
		g := b.requests[i+1]
		f.end = g.end
		g.remove()
	}
	for i > 0 && b.requests[i-1].end == f.pos && merges(b.requests[i-1]) {
		g := b.requests[i-1]
		f.start, f.base, f.pos = g.pos, g.pos, g.pos
		g.remove()
		i--
	}
	return true
}

// prefetchSize limits the next request of a Prefetch call. The first ranges are needed first, but concurrent requests
// share the bandwidth. The first requests are therefore small, and the size doubles with each round.
func (c *Chain) prefetchSize(w *requestGroup) int64 {
	if w == nil && c.roundTrip() > 0 { // read-ahead, spread over several connections
		return min(max(prefetchStart, c.roundTrip()), c.o.MaxPrefetch)
	}
	if w == nil {
		return c.o.MaxPrefetch
	}
	round := w.begun / (c.o.Requests - c.o.Reserved)
	return min(max(prefetchStart, c.roundTrip())<<min(round, 10), c.o.MaxPrefetch)
}
