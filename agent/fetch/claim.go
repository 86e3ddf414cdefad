package fetch

import (
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/ztoc"
)

// claim claims the range of a request that is about to start, so that other processes on the node do not fetch it too.
// If another process holds the claim, it returns false and parks the request for policy.ClaimPoll. It also returns false,
// and queues the request again, if part of the range no longer needs to be fetched.
//
// A process shows progress by releasing the ranges that it has stored. A request stops waiting after Options.Yield
// without progress. A demand read does not wait for a claim that begins far before its own range.
func (c *Chain) claim(f *request) bool {
	cl, ok := f.b.cache.get().(Claimer)
	if !ok || f.force {
		return true
	}
	all := f.remaining()
	by, ok := cl.Claim(all)
	if !ok && by.Start > all.Start {
		// The first part is unclaimed. Split off the rest, which waits as a separate request.
		rest := ztoc.Range{Start: by.Start, End: f.end}
		f.end = by.Start
		if f.stream == nil || f.b.awaited(rest) {
			c.enqueue(&request{b: f.b, class: f.class, start: rest.Start, base: rest.Start, pos: rest.Start, end: rest.End, group: f.group, stream: f.stream}, true)
		}
		all = f.remaining()
		by, ok = cl.Claim(all)
	}
	if ok && !isAbsent(f.b.cache.get(), all) {
		// Part of the range is cached by now, usually by the process that held the claim. Let prepare trim the request.
		cl.Release(all)
		c.queue[f.class] = slices.Insert(c.queue[f.class], 0, f)
		return false
	}
	if ok {
		f.claimed = all
		return true
	}
	now := time.Now()
	if f.blockedSince.IsZero() || by != f.blocker {
		f.blocker, f.blockedSince = by, now
	}
	farAhead := f.class == demand && f.pos-by.Start > sequentialAhead
	if farAhead || now.Sub(f.blockedSince) > c.o.Yield {
		return true // fetch without a claim, in parallel with the other process
	}
	c.stats.Yielded++
	was := f.class
	c.parked[was]++
	time.AfterFunc(policy.ClaimPoll, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.parked[was]--
		if !f.dead && f.class == was {
			c.queue[was] = slices.Insert(c.queue[was], 0, f)
		}
		c.dispatch()
	})
	return false
}

// release ends the claim on r, which is at the beginning or the end of what is claimed.
func (f *request) release(r ztoc.Range) {
	r = f.claimed.Intersect(r)
	if r.Empty() {
		return
	}
	if cl, ok := f.b.cache.get().(Claimer); ok {
		cl.Release(r)
	}
	if r.Start == f.claimed.Start {
		f.claimed.Start = r.End
	} else {
		f.claimed.End = r.Start
	}
}
