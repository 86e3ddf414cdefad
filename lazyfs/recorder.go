package lazyfs

import (
	"context"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"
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

	mu   sync.Mutex
	seen coverage
	bulk []*layerRange // sequential reads too long to be part of startup
	once sync.Once

	firstRead     chan struct{} // closed by noteFirstRead
	noteFirstRead func()
	delivering    sync.Mutex    // keeps a checkpoint from reaching Config.OnProfile after the final profile
	delivered     chan struct{} // closed when Config.OnProfile has received the final profile
}

func (r *recorder) init(layers []Layer) {
	r.layers = layers
	r.wake = make(chan struct{}, 1)
	r.firstRead, r.delivered = make(chan struct{}), make(chan struct{})
	r.noteFirstRead = sync.OnceFunc(func() { close(r.firstRead) })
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
		r.noteFirstRead()
	}
	if r.stopped.Load() {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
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
	b.n = end - from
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
				s.deliverProfile()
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

// deliverProfile stops recording, calls Config.OnProfile and completes the warm file. Only the first call has an
// effect.
func (s *Server) deliverProfile() {
	r := &s.recorder
	r.once.Do(func() {
		r.stopped.Store(true)
		s.reportProfile(true)
		close(r.delivered)
		s.useWarm(s.capture.finish())
	})
}

// reportProfile passes the profile recorded so far to Config.OnProfile. If final is true, it also clears the recording, so that
// later calls report nothing.
func (s *Server) reportProfile(final bool) {
	r := &s.recorder
	r.delivering.Lock()
	defer r.delivering.Unlock()
	r.mu.Lock()
	// The ranges are copied, because further recording modifies the last range in place.
	p := Profile{Ranges: slices.Clone(r.profile().Ranges)}
	if final {
		r.seen = coverage{}
	}
	r.mu.Unlock()
	if len(p.Ranges) > 0 && s.cfg.OnProfile != nil {
		s.cfg.OnProfile(p)
	}
}

// CheckpointProfile periodically passes the unfinished startup profile to Config.OnProfile, and calls saved() after each
// checkpoint. Use it in a process that may be killed as soon as the user's program exits. The pauses between checkpoints grow with
// the time since the first read. CheckpointProfile returns when Config.OnProfile has received the final profile, or when ctx ends.
func (s *Server) CheckpointProfile(ctx context.Context, saved func()) {
	r := &s.recorder
	select {
	case <-r.firstRead:
	case <-r.delivered:
	case <-ctx.Done():
	}
	began := time.Now()
	for {
		select {
		case <-r.delivered:
			return
		case <-ctx.Done():
			return
		case <-time.After(max(minCheckpointPause, time.Since(began)/checkpointFraction)):
			s.reportProfile(false)
			saved()
		}
	}
}
