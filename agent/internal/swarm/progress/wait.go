package progress

import (
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/internal/cpuload"
	"github.com/muster-hpc/muster/internal/timeshare"
)

// Limits of what callers can add to a record.
const maxSpans = 64

// MaxWaited bounds the wait that a caller may claim.
const MaxWaited = 24 * time.Hour

// waitLog records when callers were blocked on the image. Tracker.mu guards it.
type waitLog struct {
	spans        []control.Phase // those that have ended
	lastEnd      time.Duration   // of the last of them, which may have been merged with earlier ones
	open         *openSpan       // nil if nobody is waiting
	step         string          // of the first caller; a prolog has none
	laterHelper  time.Duration   // the part of AddLaterWait's spans in which credential helpers ran
	prefetched   int64
	released     time.Duration
	failure      string
	failedAt     time.Duration
	downtime     time.Duration // the part of Tracker.downtime in which the job waited
	downtimeSeen time.Duration // Tracker.downtime when the job last waited
	spansSeen    time.Duration // the sum of the spans at that time

	readPeriods timeshare.Union
	reads       time.Duration
	lastRead    time.Duration // when reads were last reported
	streak      time.Duration // for which reads had waited without a pause by then
	writes      time.Duration // of the node's cache, while reads waited
	busy        float64       // the share of the node's CPUs, from the operation's start until about lastRead
	busyAt      time.Duration // when that was sampled
	work        readWork

	startAccount, readAccount timeshare.Account // guarded by the node's telemetry.Waiting
}

func (w *waitLog) isBetweenSpans() bool { return len(w.spans) > 0 && w.open == nil }

type openSpan struct {
	name    string
	start   time.Duration
	waiters int
	metric  *telemetry.Waiting
}

// BeginWait notes that a step, which has already waited for some time, is blocked on the image. The wait lasts until end is called,
// or the operation is done.
func (t *Tracker) BeginWait(metric *telemetry.Waiting, step string, waited time.Duration) (end func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	w := &t.waits
	isOver := t.state.Done() || w.released > 0
	if len(w.spans) == 0 && w.open == nil {
		w.step, w.prefetched, w.downtimeSeen = step, t.Received(), t.downtime()
	} else if isOver {
		return func() {}
	}
	if w.open == nil {
		t.beginSpan(metric, "", waited)
	}
	span := w.open
	span.waiters++
	if isOver {
		t.endSpan()
	}
	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		span.waiters--
		if span.waiters == 0 && w.open == span {
			t.endSpan()
		}
	}
}

// BackdateWait extends the latest wait into the past, if its caller has been waiting for longer than that.
func (t *Tracker) BackdateWait(metric *telemetry.Waiting, waited time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	w, since := &t.waits, time.Since(t.Began)-min(waited, MaxWaited)
	var start *time.Duration
	earlier := w.spans
	switch n := len(w.spans); {
	case waited <= 0 || w.released > 0:
		return
	case w.open != nil:
		start = &w.open.start
	case n > 0 && n < maxSpans:
		start, earlier = &w.spans[n-1].Start, w.spans[:n-1]
	default:
		return
	}
	if len(earlier) > 0 {
		since = max(since, earlier[len(earlier)-1].End)
	}
	if since < *start {
		metric.Add(&w.startAccount, *start-since, t.Began.Add(*start))
		*start = since
	}
}

// minLaterWait is more than a step takes to ask for its image.
const minLaterWait = 100 * time.Millisecond

// AddLaterWait records what a step has waited before it found the image ready, which BeginWait ignores. It must follow that call.
func (t *Tracker) AddLaterWait(metric *telemetry.Waiting, name string, waited, helper time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	w := &t.waits
	if !w.isBetweenSpans() || w.released > 0 || t.state.Phase != control.PhaseDone {
		return
	}
	waited = min(waited, time.Since(t.Began)-w.lastEnd)
	if waited >= minLaterWait {
		w.laterHelper += min(max(helper, 0), waited)
		t.beginSpan(metric, name, waited)
		t.endSpan()
	}
}

// AddMountWait records that a user's process has just spent some time preparing its own mount of the staged image.
func (t *Tracker) AddMountWait(metric *telemetry.Waiting, took time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.waits.open == nil {
		t.beginSpan(metric, control.PartMount, took)
		t.endSpan()
	}
}

// AddReadWait records that a mount's reads have waited until some moment. It returns the part that no other wait overlaps.
func (t *Tracker) AddReadWait(metric *telemetry.Waiting, length time.Duration, ended time.Time) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	w, end := &t.waits, ended.Sub(t.Began)
	length = min(length, end)
	added, now := w.readPeriods.Add(end-length, end), max(end, w.lastRead)
	if added > 0 {
		if pause := now - w.lastRead - added; pause >= time.Second {
			w.streak = 0
		}
		w.streak += added
		t.noteDowntime(w.streak)
		t.noteWrites(ended, length, added)
		w.reads += added
		w.work.addPeriod(period{Start: int64(end - length), End: int64(end)}, t.pausedDuring)
		w.work.addTotals(t.workForReads(), added+time.Since(ended))
	}
	w.lastRead = now
	metric.Add(&w.readAccount, length, ended)
	return added
}

// noteWrites adds the node's writes during a wait of reads, of which only some time is new.
func (t *Tracker) noteWrites(ended time.Time, length, added time.Duration) {
	w := &t.waits
	w.writes += time.Duration(float64(t.disk.WritingBetween(ended.Add(-length), ended)) * added.Seconds() / length.Seconds())
	if now := time.Since(t.Began); now-w.busyAt >= time.Second/2 { // one report may have many periods
		w.busy, w.busyAt = cpuload.Now().Since(t.baseline.cpu).Busy, now
	}
}

// awaitedDowntime returns as much of the registry's downtime as the job may have waited for: in its spans, or in reads that have
// just waited for some time. A prefetch has none.
func (t *Tracker) awaitedDowntime(reads time.Duration) time.Duration {
	w := &t.waits
	return w.downtime + min(t.downtime()-w.downtimeSeen, t.sumOfSpans()-w.spansSeen+reads)
}

// noteDowntime settles the downtime until now, so that later waits are not attributed to it.
func (t *Tracker) noteDowntime(reads time.Duration) {
	w := &t.waits
	w.downtime, w.downtimeSeen, w.spansSeen = t.awaitedDowntime(reads), t.downtime(), t.sumOfSpans()
}

func (t *Tracker) sumOfSpans() (sum time.Duration) {
	for _, span := range t.spans() {
		sum += span.End - span.Start
	}
	return sum
}

// Retrying records that a request to the image's origin has failed or, with nil, that it is being repeated.
func (t *Tracker) Retrying(cause error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if cause != nil {
		t.waits.failure = cause.Error()
	}
	if t.waits.failure != "" {
		t.waits.failedAt = time.Since(t.Began)
	}
}

// Share returns the operation's part of the node's waiting. It is final once the record may have been saved for the last time.
func (t *Tracker) Share(metric *telemetry.Waiting) *control.WaitShare {
	t.mu.Lock()
	defer t.mu.Unlock()
	w := &t.waits
	final := w.released > 0 || t.state.Phase == control.PhaseFailed
	return &control.WaitShare{Start: metric.Share(&w.startAccount, final), Reads: metric.Share(&w.readAccount, final)}
}

// Release records that the job has ended on this node.
func (t *Tracker) Release() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.endSpan()
	if t.waits.released == 0 {
		t.waits.released = time.Since(t.Began)
	}
}

func (t *Tracker) beginSpan(metric *telemetry.Waiting, name string, ago time.Duration) {
	start := time.Since(t.Began) - min(ago, MaxWaited)
	if len(t.waits.spans) > 0 {
		start = max(start, t.waits.lastEnd)
	}
	t.waits.open = &openSpan{name: name, start: start, metric: metric}
	metric.Begin(&t.waits.startAccount, t.Began.Add(start))
}

func (t *Tracker) endSpan() {
	if w := &t.waits; w.open != nil {
		w.spans = t.spans()
		w.lastEnd = time.Since(t.Began)
		w.open.metric.End(&w.startAccount)
		w.open = nil
	}
}

// spans returns the waits until now. Beyond maxSpans, they lengthen the last one, which keeps their sum right.
func (t *Tracker) spans() []control.Phase {
	spans, open, now := slices.Clone(t.waits.spans), t.waits.open, time.Since(t.Began)
	switch {
	case open == nil:
	case len(spans) < maxSpans:
		spans = append(spans, control.Phase{Name: open.name, Start: open.start, End: now})
	default:
		spans[maxSpans-1].End += now - open.start
	}
	return spans
}

// StartWait returns the waits until now, and the first step that has waited.
func (t *Tracker) StartWait() (_ *control.StartWait, step string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	w := &control.StartWait{
		Spans: t.spans(), Reads: t.waits.work.firstPeriods(), Released: t.waits.released, Prefetched: t.waits.prefetched,
		Resolving: t.Resolving.Elapsed(), Fetching: t.busyUntilReady, Failure: t.waits.failure, FailedAt: t.waits.failedAt,
		Downtime: t.waits.downtime, LaterHelper: t.waits.laterHelper,
	}
	if t.state.Phase != control.PhaseDone {
		w.Fetching, w.Downtime = t.RegistryBusy.Elapsed(), t.awaitedDowntime(0)
	}
	return w, t.waits.step
}
