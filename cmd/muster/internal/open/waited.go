package open

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/credhelper"
)

// ErrUsedCache is the outcome of a wait for an unavailable registry, after which a cached version starts.
var ErrUsedCache = errors.New("the cached version was used")

// RecordWaited records the waits of a task that goes on without opening the image.
func (p Opener) RecordWaited(name string, waited launch.Waited, outcome error) {
	if !isNoticeable(waited, 0) {
		return
	}
	record := p.recordOfWait(name, waited, "waited")
	if record == nil {
		return
	}
	agentErr := p.recordAtAgent(record, outcome)
	switch {
	case agentErr == nil:
	case origin.Unavailable(outcome):
		record.failed(outcome)
	default:
		record.record.State.Offline = errors.Is(outcome, ErrUsedCache)
		record.endStart(control.StartWait{}, "")
	}
}

// recordOfWait returns the record for the waits of a task that has not opened the image. It is nil outside a job, and if another task
// of a parallel launch has just begun such a record on this node.
func (p Opener) recordOfWait(name string, waited launch.Waited, kind string) *soloRecord {
	ref, err := parse(name)
	l := launch.Current()
	if err != nil || l.Job == "" {
		return nil
	}
	l.Waited = waited
	record := newSoloRecord(l, ref.String())
	record.record.WaitOnly = true
	if !launch.IsParallel() {
		return record
	}
	cache, err := p.Config.OpenStore()
	if err != nil {
		return nil
	}
	defer cache.Close()
	// A node's later waits form a stage only with those that other nodes have at about the same time.
	ofNow := claimStage(cache, l, ref.String(), fmt.Sprint(kind, " at ", time.Now().Truncate(SlowStart).Unix()))
	if ofNow == "" || len(l.Nodes) == 0 {
		return nil
	}
	record.joinStage(l, cmp.Or(claimStage(cache, l, ref.String(), kind), ofNow))
	return record
}

// recordAtAgent gives the waits of RecordWaited to the node's agent, where reports of a period find them.
func (p Opener) recordAtAgent(s *soloRecord, outcome error) error {
	if !p.UsesAgent() {
		return control.ErrNoAgent
	}
	client, err := control.Dial(p.Config.Agent.Socket)
	if err != nil {
		return err
	}
	defer client.Close()
	r, l := s.record, s.Launch
	q := control.OwnWaitRequest{OtherTask: l.OtherTask, Copy: l.Copy, Offline: errors.Is(outcome, ErrUsedCache), Stage: control.StageRequest{
		Job: r.Job, Image: r.Image, Step: r.Step, Revision: store.Key(r.ID), Waited: l.Lookup, CredentialHelper: credhelper.Elapsed(),
		IdleNodes: launch.Environment(os.Environ()).IdleNodes(),
	}}
	if len(r.Hosts) > 1 {
		q.Stage.Hosts = r.Hosts
	}
	if origin.Unavailable(outcome) {
		q.Unreachable = outcome.Error()
	}
	ctx, cancel := context.WithTimeout(context.Background(), lifecycle.MaxDelay)
	defer cancel()
	return client.OwnWait(ctx, q)
}

// claimStage returns the ID of the stage that all nodes of a step have for a kind of record. It returns "" if this node has claimed it before.
func claimStage(cache *store.Store, l launch.Launch, image, kind string) (id string) {
	id = l.Job + "/" + store.Key(fmt.Sprintln(kind, l.Step, image))[:16]
	if earlier := countStart(cache, jobswarm.InRun(os.Getenv, id)); earlier > 0 {
		return ""
	}
	return id
}

// joinStage makes a record part of a stage that claimStage has returned, if any.
func (s *soloRecord) joinStage(l launch.Launch, id string) {
	if id != "" {
		s.Launch, s.record.ID, s.record.Hosts, s.record.WaitOnly = l, id, l.Nodes, true
	}
}

// RecordFallback adds a sentence to the report of a job that goes on without opening the image.
func RecordFallback(name, sentence string) {
	l := launch.Current()
	if ref, err := parse(name); err == nil { // muster does not know all of Apptainer's transports
		name = ref.String()
	}
	if l.Job != "" {
		record := newSoloRecord(l, name)
		record.record.State.Fallback = sentence
		record.endStart(control.StartWait{}, "")
	}
}

// WatchWait keeps a provisional record of a task's wait before it opens an image, until stop is called. part names that wait.
func (p Opener) WatchWait(name string, earlier launch.Waited, part string) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	began := time.Now()
	var watching sync.WaitGroup
	watching.Go(func() {
		if await.Sleep(ctx, SlowStart-earlier.Total()) != nil {
			return
		}
		s := p.recordOfWait(name, earlier, "waiting for "+part)
		if s == nil {
			return
		}
		s.record.Began, s.Checkpoint = began, jobswarm.StartCheckpoint(0, s.stepNodes)
		s.draft(part)
		<-ctx.Done()
		s.Checkpoint.Stop()
	})
	return func() {
		cancel()
		lifecycle.WaitBriefly(watching.Wait)
	}
}
