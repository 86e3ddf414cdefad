package lazyfs

import (
	"context"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/internal/await"
)

const (
	maxBulk = 64 // maximum number of bulk reads that are excluded from the profile
	// The pause between two checkpoints of a profile is the time since the first read divided by checkpointFraction, but at
	// least minCheckpointPause.
	checkpointFraction = 8
	minCheckpointPause = 10 * time.Millisecond
)

// A recorder builds the startup profile from the first reads, and tracks when the mount is idle.
type recorder struct {
	layers []Layer
	sizes  []int64 // of the inflated layers

	pending atomic.Int64  // reads not answered yet
	last    atomic.Int64  // when a read last arrived or was answered, in Unix nanoseconds
	stopped atomic.Bool   // no more to record
	asleep  atomic.Bool   // housekeeping is waiting on wake
	wake    chan struct{} // signals the first read after an idle period

	startup time.Duration // Config.Startup

	mu        sync.Mutex
	seen      coverage
	bulk      []*layerRange // sequential reads too long to be part of startup
	changed   bool          // since the last report
	firstRead time.Time
	burst     burst

	delivering sync.Mutex // keeps the versions of the profile in order on their way to Config.OnProfile
	warmOnce   sync.Once
}

// A burst is the reads between two pauses. After the last burst of a profile, both channels stay closed.
type burst struct {
	begun chan struct{} // closed at its first read
	ended chan struct{} // closed when Config.OnProfile has received its reads
}

func newBurst() burst { return burst{make(chan struct{}), make(chan struct{})} }

func (r *recorder) init(layers []Layer, startup time.Duration) {
	r.layers, r.startup, r.burst = layers, startup, newBurst()
	r.wake = make(chan struct{}, 1)
	r.asleep.Store(true)
	for _, l := range layers {
		r.sizes = append(r.sizes, inflatedSize(l))
	}
}

// begin records a read before it is answered or parked. done must be called once it has been answered.
func (r *recorder) begin(ranges []layerRange) {
	r.pending.Add(1)
	r.last.Store(time.Now().UnixNano())
	if r.asleep.Load() && r.asleep.CompareAndSwap(true, false) {
		r.wake <- struct{}{} // cannot block: only the goroutine that cleared asleep sends
	}
	if r.stopped.Load() {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if !await.Closed(r.burst.begun) {
		r.beginBurst()
	}
	if r.stopped.Load() {
		return
	}
	r.changed = true
	for _, x := range ranges {
		if r.isBulk(x) || r.layers[x.layer].Generated {
			continue
		}
		start := x.off &^ (profilePage - 1)
		end := min((x.off+x.n+profilePage-1)&^(profilePage-1), r.sizes[x.layer])
		if l, ok := r.seen.last(); ok && l.Layer == x.layer && start > l.End && start-l.End <= profileGap {
			start = l.End
		}
		r.seen.add(x.layer, start, end)
	}
	if r.seen.full {
		r.stopped.Store(true)
	}
}

// beginBurst stops the recording if the burst begins too late to be a part of startup. The caller holds mu.
func (r *recorder) beginBurst() {
	close(r.burst.begun)
	if r.firstRead.IsZero() {
		r.firstRead = time.Now()
	} else if time.Since(r.firstRead) >= r.startup {
		r.stopped.Store(true)
	}
}

// endBurst returns the burst that has ended, if there was one. Unless that is the last, later reads belong to a new one.
func (r *recorder) endBurst(last bool) (_ burst, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	b := r.burst
	if last && !await.Closed(b.begun) {
		close(b.begun)
	}
	if !await.Closed(b.begun) || await.Closed(b.ended) {
		return b, false
	}
	if last || time.Since(r.firstRead) >= r.startup {
		r.stopped.Store(true)
	}
	if !r.stopped.Load() {
		r.burst = newBurst()
	}
	return b, true
}

func (r *recorder) currentBurst() burst {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.burst
}

func (r *recorder) done() {
	r.pending.Add(-1)
	r.last.Store(time.Now().UnixNano())
}

// excludeBulk excludes [from, end) of a layer from the profile as a bulk read, which will probably continue past end. b
// is the previous result for the same stream, or nil.
func (r *recorder) excludeBulk(b *layerRange, layer int, from, end int64) *layerRange {
	if r.stopped.Load() {
		return b
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if b == nil {
		b = &layerRange{layer: layer, off: from}
		if len(r.bulk) < maxBulk {
			r.bulk = append(r.bulk, b)
		}
	}
	b.n, r.changed = end-from, true
	return b
}

// isBulk reports whether x is within a bulk read or continues one. The caller holds mu.
func (r *recorder) isBulk(x layerRange) bool {
	for _, b := range r.bulk {
		if x.layer == b.layer && x.off >= b.off && x.off <= b.off+b.n+streamBack {
			return true
		}
	}
	return false
}

// profile returns the recorded ranges without the bulk reads. The caller holds mu.
func (r *recorder) profile() Profile {
	p := Profile{Ranges: r.seen.ranges}
	for _, b := range r.bulk {
		p = p.without(*b)
	}
	return p
}

// idleTime returns the time since the last read was answered, or 0 while a read is pending.
func (r *recorder) idleTime() time.Duration {
	if r.pending.Load() > 0 {
		return 0
	}
	return time.Duration(time.Now().UnixNano() - r.last.Load())
}

// housekeeping delivers the profile after Config.Quiet without reads, and frees memory after Config.Idle. It then
// sleeps, without polling, until the next read.
func (s *Server) housekeeping(ctx context.Context) {
	r := &s.recorder
	idle := time.NewTimer(s.cfg.Idle)
	defer idle.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-idle.C:
			// No read has arrived since Serve began, so drop the data that was loaded ahead.
			s.dropCache()
			debug.FreeOSMemory()
			continue
		case <-r.wake:
			idle.Stop()
		}
		tick := time.NewTicker(max(min(s.cfg.Quiet, s.cfg.Idle)/8, time.Millisecond))
		for busy := true; busy; {
			select {
			case <-ctx.Done():
				tick.Stop()
				return
			case <-tick.C:
			}
			silence := r.idleTime()
			if silence >= s.cfg.Quiet {
				s.deliverProfile(false)
				s.growWarm(ctx)
			}
			busy = silence < max(s.cfg.Idle, s.cfg.Quiet)
		}
		tick.Stop()
		s.dropCache()
		debug.FreeOSMemory()
		r.asleep.Store(true)
		if r.idleTime() < s.cfg.Idle && r.asleep.CompareAndSwap(true, false) {
			r.wake <- struct{}{} // a read arrived between the last check and setting asleep
		}
	}
}

// deliverProfile ends a burst of reads: it calls Config.OnProfile and, the first time, completes the warm file. It must not be called
// concurrently.
func (s *Server) deliverProfile(last bool) {
	b, ok := s.recorder.endBurst(last)
	if !ok {
		return
	}
	s.reportProfile()
	close(b.ended)
	s.recorder.warmOnce.Do(func() { s.useWarm(s.capture.finish()) })
}

// reportProfile passes the profile to Config.OnProfile, if something has been read since the last call.
func (s *Server) reportProfile() {
	r := &s.recorder
	r.delivering.Lock()
	defer r.delivering.Unlock()
	var p Profile
	r.mu.Lock()
	if r.changed {
		// The ranges are copied, because further recording modifies the last range in place.
		p.Ranges, r.changed = slices.Clone(r.profile().Ranges), false
	}
	if r.stopped.Load() {
		r.seen = coverage{}
	}
	r.mu.Unlock()
	if len(p.Ranges) > 0 && s.cfg.OnProfile != nil {
		s.cfg.OnProfile(p)
	}
}

// Recording reports whether Config.OnProfile may receive another version of the profile.
func (s *Server) Recording() bool { return !await.Closed(s.recorder.currentBurst().ended) }

// CheckpointProfile periodically passes the unfinished startup profile to Config.OnProfile, and calls saved() after each
// checkpoint. Use it in a process that may be killed as soon as the user's program exits. The intervals grow with the time since
// the reads began. CheckpointProfile returns when they have paused for Config.Quiet and Config.OnProfile has received them, or when
// ctx ends. With Config.Startup, call it again while the server is Recording.
func (s *Server) CheckpointProfile(ctx context.Context, saved func()) {
	b := s.recorder.currentBurst()
	if await.Chan(ctx, b.begun) != nil {
		return
	}
	began := time.Now()
	for {
		select {
		case <-b.ended:
			return
		case <-ctx.Done():
			return
		case <-time.After(max(minCheckpointPause, time.Since(began)/checkpointFraction)):
			s.reportProfile()
			saved()
		}
	}
}
