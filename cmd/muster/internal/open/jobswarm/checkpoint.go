package jobswarm

import (
	"context"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/internal/await"
)

// maxCheckpointRate limits the records per second that the nodes of a step write to the home directory's file server.
const maxCheckpointRate = 500

// A Checkpoint keeps a provisional record of a slow start in the History, so that its wait counts even if the process is killed.
// The next record that the start saves replaces it. A nil Checkpoint keeps none.
type Checkpoint struct {
	draft       atomic.Pointer[draft]
	provisional atomic.Pointer[string] // the record's path; nil if there is none
	stop        context.CancelFunc

	mu      sync.Mutex // held while a record is saved or removed
	finalID string     // of the last record that is not provisional
}

type draft struct {
	launch  launch.Launch
	records func() []control.Record
}

// StartCheckpoint saves the record that Follow describes after a delay, and again whenever the wait has grown by half a second and 10%.
// In a step with many nodes, it does so less often.
func StartCheckpoint(delay time.Duration, nodes int) *Checkpoint {
	shortest := max(time.Second/2, time.Duration(nodes)*time.Second/maxCheckpointRate)
	ctx, stop := context.WithCancel(context.Background())
	c, began := &Checkpoint{stop: stop}, time.Now()
	go func() {
		for pause := max(delay, shortest); await.Sleep(ctx, pause) == nil; pause = max(shortest, time.Since(began)/10) {
			c.update(ctx)
		}
	}()
	return c
}

// Follow sets the function that describes the start from now on. With nil, as while an agent records it, nothing more is saved.
func (c *Checkpoint) Follow(l launch.Launch, records func() []control.Record) {
	if c != nil {
		c.draft.Store(&draft{l, records})
	}
}

func (c *Checkpoint) current() (_ launch.Launch, records []control.Record) {
	d := c.draft.Load()
	if d == nil || d.records == nil {
		return launch.Launch{}, nil
	}
	return d.launch, d.records()
}

func (c *Checkpoint) update(ctx context.Context) {
	c.mu.Lock()
	defer c.mu.Unlock()
	l, records := c.current()
	if len(records) == 0 || records[0].ID == c.finalID || ctx.Err() != nil {
		return
	}
	path, err := saveRecord(l, beginEarlier(records[0], l.Waited))
	if err != nil {
		slog.Debug("the start will be missing from reports if it is killed", "cause", err)
		return
	}
	c.removeUnless(path)
	c.provisional.Store(&path)
}

// removeUnless ends the provisional record, and removes its file unless that has just been replaced. It requires c.mu.
func (c *Checkpoint) removeUnless(replaced string) {
	if path := c.provisional.Swap(nil); path != nil && *path != replaced {
		_ = os.Remove(*path) // reports count overlapping waits once, so a leftover does little harm
	}
}

// save writes final records.
func (c *Checkpoint) save(l launch.Launch, records []control.Record) {
	if c == nil || len(records) == 0 {
		saveRecords(l, records)
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if path := saveRecords(l, records); path != "" {
		c.finalID = records[0].ID
		c.removeUnless(path)
	}
}

// Stop ends the checkpoint, and removes its provisional record. It blocks while the file server is down.
func (c *Checkpoint) Stop() {
	c.stop()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.removeUnless("")
}

// Finish ends the checkpoint of a start that has no image. If its last record is provisional, Finish saves a final one with the state
// that mark sets. It returns after a short timeout even if the file server is down.
func (c *Checkpoint) Finish(mark func(*control.HostState)) {
	c.stop()
	if c.provisional.Load() == nil {
		return
	}
	l, records := c.current()
	for i := range records {
		mark(&records[i].State)
	}
	lifecycle.WaitBriefly(func() { c.save(l, records) })
}

// MarkMounted makes a state that of a start which has got its image in another way.
func MarkMounted(s *control.HostState) {
	s.Phase, s.Ready, s.Error, s.Code = control.PhaseDone, control.Mounted, "", 0
}

// MarkFailed makes a state that of a start which has ended without an image.
func MarkFailed(s *control.HostState, err error, wasCancelled bool) {
	s.Phase, s.Ready, s.Over, s.Error = control.PhaseFailed, "", wasCancelled, err.Error()
	if wasCancelled { // its error only says where it was cancelled
		s.Error = "it was cancelled before the image was ready"
	}
}
