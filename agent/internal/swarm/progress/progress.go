// Package progress tracks the status of one staging operation on this node: phases, byte counts and time spent.
package progress

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/stopwatch"
)

// A Tracker holds a control.HostState and wakes those who watch it.
type Tracker struct {
	Began time.Time

	Cached, FromPeers, FromRegistry, Sent atomic.Int64 // bytes
	PeerRequests, RegistryRequests        atomic.Int64
	RegistryWait                          atomic.Int64 // nanoseconds, summed over all requests
	PeerPace                              Pace

	// RegistryBusy measures the time during which a request is waiting for the registry or the registry is down.
	RegistryBusy stopwatch.Stopwatch
	// RegistryDown measures the time from a failed request for data until more data arrives.
	RegistryDown stopwatch.Stopwatch
	// RegistrySilent measures the time without any response, as far as RegistryDown does not.
	RegistrySilent stopwatch.Silence
	// Following measures the time during which a request is waiting for the download of an earlier job or step.
	Following stopwatch.Stopwatch
	// Resolving measures the time that this node, as the job's resolver, spends on the image's origin.
	Resolving stopwatch.Stopwatch

	firstByte sync.Once
	disk      Disk
	paused    func(from, until time.Time) time.Duration
	baseline  usage

	mu                 sync.Mutex
	state              control.HostState
	version            int
	waits              waitLog
	changed            await.Signal
	work               *control.Work               // set when the job becomes ready or fails
	busyUntilReady     time.Duration               // the value of RegistryBusy when the job became ready
	fetchedUntilWork   int64                       // the value of FromRegistry when work was set
	followedUntilReady time.Duration               // likewise, of Following
	peersUntilReady    map[string]control.PeerWork // likewise, of PeerPace
}

// A Disk measures the writes to the node's cache, by all operations.
type Disk interface {
	Written() (took time.Duration, bytes int64)
	WritingBetween(from, until time.Time) time.Duration
}

// New starts the clock. paused returns the part of a period in which the node's agent has not run.
func New(node string, disk Disk, paused func(from, until time.Time) time.Duration) *Tracker {
	t := &Tracker{Began: time.Now(), disk: disk, paused: paused, state: control.HostState{Host: node, Phase: control.PhaseWaiting}}
	t.baseline = t.usage()
	return t
}

// Update changes the state and wakes watchers.
func (t *Tracker) Update(f func(*control.HostState)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	f(&t.state)
	if t.state.Done() {
		t.endSpan()
	}
	t.version++
	t.changed.Notify()
}

// Phase ends the current phase and starts another.
func (t *Tracker) Phase(name string) {
	t.Update(func(s *control.HostState) {
		s.Phases = append(s.Phases, control.Phase{Name: name, Start: t.endPhase(name)})
	})
}

func (t *Tracker) endPhase(next string) time.Duration {
	s, now := &t.state, time.Since(t.Began)
	s.Phase = next
	if n := len(s.Phases); n > 0 && s.Phases[n-1].End == 0 {
		s.Phases[n-1].End = now
	}
	return now
}

// Event records something that ends now, outside the sequence of phases.
func (t *Tracker) Event(name string, took time.Duration) {
	t.Update(func(s *control.HostState) {
		now := time.Since(t.Began)
		s.Phases = append(s.Phases, control.Phase{Name: name, Start: now - took, End: now})
	})
}

var levels = map[control.Ready]int{control.Mounted: 1, control.Warm: 2, control.Complete: 3}

// Satisfies reports whether one readiness level implies another.
func Satisfies(have, want control.Ready) bool { return levels[have] >= levels[want] }

// Reach records a readiness level, and reports whether that finishes an operation that wants the given one.
func (t *Tracker) Reach(r, want control.Ready) (finished bool) {
	work := t.measure()
	t.Update(func(s *control.HostState) {
		now := time.Since(t.Began)
		if Satisfies(r, s.Ready) {
			s.Ready = r
		}
		if r == control.Complete {
			s.Present = s.Total
		}
		s.Phases = append(s.Phases, control.Phase{Name: control.PointReady + string(r), Start: now, End: now})
		if finished = !s.Done() && Satisfies(s.Ready, want); !finished {
			return
		}
		s.Phase, s.Took, s.Present, t.work = control.PhaseDone, now, s.Total, &work
		t.fetchedUntilWork = t.FromRegistry.Load()
		t.noteDowntime(0)
		t.busyUntilReady, t.followedUntilReady = t.RegistryBusy.Elapsed(), t.Following.Elapsed()
		if t.peersUntilReady == nil { // programs may read from now on, even if a later step asks for more
			t.peersUntilReady = t.PeerPace.byPeer()
		}
		if s.Ready != control.Complete {
			s.Present = min(s.Total, t.Cached.Load()+t.Received())
		}
		for i := range s.Phases {
			s.Phases[i].End = cmp.Or(s.Phases[i].End, now)
		}
	})
	return finished
}

// Fail records a failure and its exit code.
func (t *Tracker) Fail(err error, code int) {
	work := t.measure()
	t.Update(func(s *control.HostState) {
		s.Error, s.Code, s.Took, t.work = err.Error(), code, t.endPhase(control.PhaseFailed), &work
		t.fetchedUntilWork = t.FromRegistry.Load()
	})
}

// FirstByte records the first arrival of data. Later calls do nothing.
func (t *Tracker) FirstByte() { t.firstByte.Do(func() { t.Event(control.PointFirstByte, 0) }) }

// Received is the number of bytes that came over the network.
func (t *Tracker) Received() int64 { return t.FromPeers.Load() + t.FromRegistry.Load() }

// Watch returns the state, its version, and a channel that is closed at the next version.
func (t *Tracker) Watch() (control.HostState, int, <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := t.state
	s.Phases, s.Late, s.Sent = slices.Clone(s.Phases), slices.Clone(s.Late), t.Sent.Load()
	s.Bytes = control.Sources{
		Store: t.Cached.Load(), Peer: t.FromPeers.Load(), Origin: t.FromRegistry.Load(),
		PeerRequests: t.PeerRequests.Load(), OriginRequests: t.RegistryRequests.Load(),
	}
	if !s.Done() {
		s.Took, s.Present = time.Since(t.Began), min(s.Total, s.Bytes.Store+s.Bytes.Peer+s.Bytes.Origin)
	}
	return s, t.version, t.changed.Next()
}

// State returns the current state.
func (t *Tracker) State() control.HostState {
	s, _, _ := t.Watch()
	return s
}

// Done is State().Done() without the cost of copying the state.
func (t *Tracker) Done() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.state.Done()
}

// WasReady reports whether the operation has been done once, even if a later request wants a higher readiness.
func (t *Tracker) WasReady() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.peersUntilReady != nil
}

// Waits returns the time spent waiting for reads and for the registry since the job became ready. A node whose programs have not
// waited has the figures of its download too, with which reports compare those of other nodes.
func (t *Tracker) Waits() control.Waits {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.waits.reads == 0 && t.state.Phase != control.PhaseDone {
		return control.Waits{}
	}
	work := t.workForReads()
	if t.waits.reads >= minExplainedReads {
		work = t.waits.work.limit(work, t.waits.reads, t.pausedDuring)
	} else if t.work != nil { // the node may still have delayed the others
		work.Paused = t.pausedWhileFetching()
	}
	return control.Waits{
		Reads: t.waits.reads, Origin: t.RegistryBusy.Elapsed() - t.busyUntilReady,
		Following: t.Following.Elapsed() - t.followedUntilReady, Work: work,
	}
}

// workForReads returns the measurements until now that may explain the waits of reads. It requires t.mu.
func (t *Tracker) workForReads() control.Work {
	work := t.networkWork()
	work.Write, work.Busy = t.waits.writes, t.waits.busy
	if t.waits.reads > 0 {
		work.SlowestPeer = t.PeerPace.slowestPeer(t.peersUntilReady)
	}
	return work
}

// pausedWhileFetching returns the pauses between the start and the end of the download. It requires t.mu.
func (t *Tracker) pausedWhileFetching() time.Duration {
	end, isComplete := t.state.At(control.PointReady + string(control.Complete))
	if !isComplete {
		end = time.Since(t.Began)
	}
	return t.pausedDuring(period{Start: int64(t.state.Took), End: int64(end)})
}

func (t *Tracker) pausedDuring(p period) time.Duration {
	return t.paused(t.Began.Add(time.Duration(p.Start)), t.Began.Add(time.Duration(p.End)))
}

func (t *Tracker) downtime() time.Duration {
	return t.RegistryDown.Elapsed() + t.RegistrySilent.Elapsed()
}

func (t *Tracker) networkWork() control.Work {
	origin := min(time.Duration(t.RegistryWait.Load()), t.RegistryBusy.Elapsed()) // concurrent requests count once
	return control.Work{Origin: origin, Peer: time.Duration(t.PeerPace.waited.Load()), Paced: t.PeerPace.bytes.Load()}
}

func (t *Tracker) measure() control.Work {
	now, w := t.usage(), t.networkWork()
	load := now.cpu.Since(t.baseline.cpu)
	w.Write, w.Written, w.Busy, w.IOWait = now.write-t.baseline.write, now.written-t.baseline.written, load.Busy, load.IOWait
	w.Paused, w.SlowestPeer = t.paused(t.Began, time.Now()), t.PeerPace.slowestPeer(nil)
	w.PausedResolving = w.Paused
	if resolved, isResolved := t.State().At(control.PointResolved); isResolved {
		w.PausedResolving = t.paused(t.Began, t.Began.Add(resolved))
	}
	return w
}

// Work says where the time went until readiness, or until now.
func (t *Tracker) Work() control.Work {
	t.mu.Lock()
	final, fetched := t.work, t.fetchedUntilWork
	t.mu.Unlock()
	if final == nil {
		return t.measure()
	}
	w := *final
	w.OriginLater = t.FromRegistry.Load() - fetched
	return w
}
