package open

import (
	"cmp"
	"crypto/rand"
	"errors"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/internal/sitepolicy"
	"github.com/muster-hpc/muster/internal/stopwatch"
	"github.com/muster-hpc/muster/report"
)

// SlowStart is the shortest container start that counts as slow. "muster report" uses the same threshold.
const SlowStart = 2 * time.Second

// isNoticeable reports whether a task's earlier waits, and its start, are worth a record. The limit is lower for the copy that ends a pull,
// because the rest of that pull may have a record.
func isNoticeable(waited launch.Waited, start time.Duration) bool {
	return waited.Total()+start >= SlowStart || waited.Copy >= SlowStart/20
}

// A soloRecord is the history record for a node that opens its image directly. For other nodes, the agent or jobswarm.Join writes
// the record.
//
// The record is saved only if the container started slowly or after a fallback, or reads had to wait for data. Otherwise, a job array or a loop that starts many
// containers would flood the home directory with writes.
type soloRecord struct {
	jobswarm.Recorder
	image    *image.Image
	record   control.Record
	fetching stopwatch.Stopwatch // runs while a request for layer data is in progress
	silence  originSilence

	stepNodes int
	work      ownWork

	sharingAttempts
	wentDirect   bool // the node has turned to the image's origin
	endedAtAgent bool // the start was cancelled while the agent, which has the record, was staging the image
	wasRefused   bool // by the agent or the other tasks, whose record then says that the start has failed
	isPull       bool // that has written its file
}

// sharingAttempts are the attempts to share an image that have failed, the end of the last one, and its error.
type sharingAttempts struct {
	attempts  []control.Phase
	aloneFrom time.Duration
	failure   string
}

// record completes the record of a start. A swarm records what it has staged, and its own failures.
func (p Opener) record(s *soloRecord, l launch.Launch, img *image.Image, direct bool, err error) {
	unshared, _ := errors.AsType[fallbackError](err)
	waitedAlone := s.wentDirect && time.Since(s.record.Began)-s.aloneFrom >= SlowStart
	lacksRecord := len(l.Nodes) == 0 || waitedAlone
	failedUnrecorded := err != nil && lacksRecord && !s.endedAtAgent
	switch {
	case unshared.sentence != "":
		s.record.State.Fallback, s.record.State.Took = unshared.sentence, time.Since(s.record.Began)
		s.endStart(control.StartWait{}, "")
	case failedUnrecorded && !p.StagedOnly:
		s.failed(err)
	case failedUnrecorded && !isAnswer(err) && !sitepolicy.IsRefusal(err): // the caller goes on in another way
		s.record.State.Took = time.Since(s.record.Began)
		s.endStart(control.StartWait{}, "")
	case err == nil && direct:
		s.record.State.Fallback, s.record.State.Offline = img.Fallback, img.Offline
		s.opened(img)
	}
}

func newSoloRecord(l launch.Launch, name string) *soloRecord {
	host, _ := os.Hostname() // Ignore the error: the host name is optional in a report.
	host, _, _ = strings.Cut(host, ".")
	job, host := l.Job, cmp.Or(l.Self, host)
	s := &soloRecord{stepNodes: len(l.Nodes), record: control.Record{
		ID: job + "/" + rand.Text(), Job: job, Image: name, UID: int64(os.Geteuid()), Asked: control.Mounted, Hosts: []string{host},
		Step:  launch.Environment(os.Environ()).InnerFluxJob(),
		Began: time.Now(), State: control.HostState{Host: host, Phase: control.PhaseDone, Ready: control.Mounted},
	}}
	s.Launch, s.Records = launch.Launch{Job: job, Nodes: []string{host}, Self: host, Waited: l.Waited}, s.current
	return s
}

// observe makes an image that is opened with o report its waits, and starts the checkpoint. For fromCaches, see jobswarm.Recorder.
func (s *soloRecord) observe(o *image.Options, fromCaches *atomic.Int64) {
	notifyCaller := o.OnFetch
	s.FromCaches, s.Checkpoint = fromCaches, jobswarm.StartCheckpoint(SlowStart-s.Launch.Waited.Total(), s.stepNodes)
	s.work.begin(o.Store)
	o.OnReadWait = func(added time.Duration) {
		s.work.addReadWait(added)
		s.ReadWait(added)
	}
	o.OnFetch = func(e fetch.Event) {
		switch e.Kind {
		case fetch.Started:
			s.fetching.Start()
		case fetch.Ended:
			s.fetching.Stop()
		}
		s.silence.observe(e)
		s.work.observe(e)
		if notifyCaller != nil {
			notifyCaller(e)
		}
	}
}

// endSetup makes the record begin now, unless it describes an earlier attempt. s may be nil.
func (s *soloRecord) endSetup() {
	if s != nil && !s.Launch.Since.IsZero() {
		s.record.Began = time.Now()
		s.Launch.Waited = s.Launch.Until(s.record.Began)
		s.Launch.EndSetup()
	}
}

// sharingFailed records the end of an attempt to share the image, whose time is not the origin's. s may be nil.
func (s *soloRecord) sharingFailed(err error) {
	if s == nil {
		return
	}
	attempt := control.Phase{Name: control.PartRendezvous, Start: s.aloneFrom, End: time.Since(s.record.Began)}
	if !errors.Is(err, jobswarm.ErrNoPeers) {
		attempt.Name, s.failure = control.PartRetry, err.Error()
	}
	s.wasRefused = s.wasRefused || isAnswer(err)
	s.attempts, s.aloneFrom = append(s.attempts, attempt), attempt.End
}

// isAnswer reports whether an error comes from a swarm that was working.
func isAnswer(err error) bool {
	answer, ok := errors.AsType[*control.Error](err)
	return ok && answer.Code != control.CodeNoAgent
}

// failed records a start that has ended without an image.
func (s *soloRecord) failed(err error) {
	state := &s.record.State
	jobswarm.MarkFailed(state, err, state.Over)
	state.Took = time.Since(s.record.Began)
	var w control.StartWait
	if origin.Unavailable(err) {
		state.Code, w.Resolving = control.CodeUnreachable, state.Took
	}
	part := ""
	if state.Over {
		part = s.unfinishedPart(state.Took - s.aloneFrom)
	}
	s.endStart(w, part)
}

// unfinishedPart names an attempt that has lasted for some time without mounting the image.
func (s *soloRecord) unfinishedPart(lasted time.Duration) string {
	if s.fetching.Elapsed() > lasted/2 {
		return control.PartDownload
	}
	return ""
}

// waitAfter completes w for a start whose last span has followed some attempts, and has lasted until end.
func (s *soloRecord) waitAfter(earlier sharingAttempts, w control.StartWait, part string, end time.Duration) *control.StartWait {
	w.IdleNodes, w.Downtime = launch.Environment(os.Environ()).IdleNodes(), s.downtime()
	w.Spans = append(slices.Clone(earlier.attempts), control.Phase{Name: part, Start: earlier.aloneFrom, End: end})
	w.Resolving, w.Fetching, w.Failure = max(0, w.Resolving-earlier.aloneFrom), s.fetching.Elapsed(), earlier.failure
	return &w
}

// downtime returns for how long requested data has not arrived, although this process was running.
func (s *soloRecord) downtime() time.Duration {
	return max(0, s.silence.Elapsed()-s.work.paused())
}

// endStart completes the record. part names the last span; if it is empty, reports divide that span into the phases of a start.
func (s *soloRecord) endStart(w control.StartWait, part string) {
	s.record.StartWait = s.waitAfter(s.sharingAttempts, w, part, s.record.State.Took)
	s.record.Work = s.work.ofStart(s.record.State.Took, w.Resolving)
	s.saveIfNoticeable()
}

// saveIfNoticeable saves a completed record, unless its start was quick and ordinary. s may be nil.
func (s *soloRecord) saveIfNoticeable() {
	if s == nil {
		return
	}
	if isNoticeable(s.Launch.Waited, s.record.State.Took) || s.record.State.Fallback != "" || s.wasRefused || s.isPull {
		lifecycle.WaitBriefly(s.Save)
	}
}

// describe adds the image's details and the time until now.
func (s *soloRecord) describe(img *image.Image) {
	r := &s.record
	s.image, r.Digest, r.Layers, r.State.Took = img, img.Resolved.Digest, len(img.Resolved.Layers), time.Since(r.Began)
	for _, layer := range img.Resolved.Layers {
		r.State.Total += layer.Size
	}
}

// pulled records a pull whose file has been written.
func (s *soloRecord) pulled(img *image.Image, fallback string) {
	s.describe(img)
	s.record.State.Fallback, s.isPull = fallback, true
	s.endStart(control.StartWait{}, control.PartPull)
	s.endCheckpoint(nil, false)
}

// opened completes the record of a start that has succeeded. Call it before serving the image.
func (s *soloRecord) opened(img *image.Image) { s.endStart(s.addTimings(img), "") }

// openedBesideSwarm is like opened, but saves nothing. It returns the wait for the swarm's record. s may be nil.
func (s *soloRecord) openedBesideSwarm(img *image.Image) (began time.Time, _ control.StartWait) {
	if s == nil {
		return time.Now(), control.StartWait{}
	}
	w := s.addTimings(img)
	s.record.StartWait = s.waitAfter(s.sharingAttempts, w, "", s.record.State.Took)
	w = *s.record.StartWait
	w.Spans = report.Waits(s.record) // names them, because the swarm's phases are not those of this start
	return s.record.Began, w
}

// addTimings adds the image's details and phases to the record, and returns what they say about the wait.
func (s *soloRecord) addTimings(img *image.Image) control.StartWait {
	s.describe(img)
	r := &s.record
	mark := func(point string, at time.Duration) {
		r.State.Phases = append(r.State.Phases, control.Phase{Name: point, Start: at, End: at})
	}
	w := control.StartWait{Resolving: max(img.ResolvedAt.Sub(r.Began), 0)}
	mark(control.PointResolved, w.Resolving)
	if slices.ContainsFunc(img.Layers, func(l image.LayerReport) bool { return l.Mode == image.ModePulled }) {
		mark("index", r.State.Took) // A layer index was built. Shared downloads use the same name for this phase.
		w.Unindexed = r.Image
	}
	if slices.ContainsFunc(img.Layers, func(l image.LayerReport) bool { return l.Mode == image.ModeDerived && l.Size >= image.WholeBelow }) {
		w.Unindexed, w.NoSeekPoints = r.Image, true
	}
	if img.Fetched().OriginBytes > 0 {
		mark(control.PointIndexed, r.State.Took)
	}
	mark(control.PointReady+string(control.Mounted), r.State.Took)
	isLazy := func(l image.LayerReport) bool { return l.Mode.Lazy() && l.Mode != image.ModeKept }
	if w.Unindexed != "" && !slices.ContainsFunc(img.Layers, isLazy) {
		mark(control.PointReady+string(control.Complete), r.State.Took)
	}
	return w
}

func (s *soloRecord) current(readWait time.Duration) []control.Record {
	if s.record.StartWait == nil { // the start has not been recorded
		return nil
	}
	if s.image == nil {
		return []control.Record{s.record}
	}
	r, fetched := s.record, s.image.Fetched()
	r.State.Bytes = control.Sources{Origin: fetched.OriginBytes, OriginRequests: fetched.OriginRequests}
	r.Waits = control.Waits{Reads: readWait, Origin: readWait, Work: s.work.ofReads()}
	w := *r.StartWait
	r.StartWait, w.Downtime = &w, min(s.downtime(), w.Downtime+readWait)
	return []control.Record{r}
}
