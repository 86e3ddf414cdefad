package jobswarm

import (
	"context"
	"crypto/rand"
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

// A Checkpoint keeps a provisional record of a slow start in the History, so that its wait counts even if the process is killed.
// A nil Checkpoint saves nothing.
type Checkpoint struct {
	draft atomic.Pointer[draft]
	stop  context.CancelFunc

	mu   sync.Mutex // held while the record is saved or removed
	name string
	path string // "" unless there is a provisional record
}

type draft struct {
	launch  launch.Launch
	records func() []control.Record
}

// maxCheckpointRate limits the records per second that the nodes of a step write to the home directory's file server.
const maxCheckpointRate = 500

// StartCheckpoint saves the record that Follow describes after a delay, and again whenever the wait has grown by half a second and 10%.
// In a step with many nodes, it does so less often.
func StartCheckpoint(delay time.Duration, nodes int) *Checkpoint {
	shortest := max(time.Second/2, time.Duration(nodes)*time.Second/maxCheckpointRate)
	ctx, stop := context.WithCancel(context.Background())
	c, began := &Checkpoint{stop: stop, name: rand.Text()}, time.Now()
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
	if len(records) == 0 || ctx.Err() != nil {
		return
	}
	path, err := saveRecord(l, beginEarlier(records[0], l.Waited), c.name)
	if err != nil {
		slog.Debug("the start will be missing from reports if it is killed", "cause", err)
		return
	}
	c.path = path
}

// Cancel saves the current description as the final record of a start that was cancelled.
func (c *Checkpoint) Cancel() {
	if c == nil {
		return
	}
	l, records := c.current()
	for i := range records {
		MarkCancelled(&records[i].State)
	}
	lifecycle.WaitBriefly(func() { saveRecords(l, records) })
}

// MarkCancelled makes a state that of a start which was cancelled.
func MarkCancelled(s *control.HostState) {
	s.Phase, s.Ready, s.Over, s.Error = control.PhaseFailed, "", true, "it was cancelled before the image was ready"
}

// Stop removes the provisional record. It returns after a short timeout even if the file server is down.
func (c *Checkpoint) Stop() {
	if c == nil {
		return
	}
	c.stop()
	lifecycle.WaitBriefly(func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.path != "" {
			_ = os.Remove(c.path) // reports count overlapping waits once, so a leftover does little harm
		}
	})
}
