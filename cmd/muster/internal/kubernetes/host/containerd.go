package host

import (
	"context"
	"log/slog"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/install"
)

// Containerd is the node's container runtime. Install and Undo restart it if they have to, and need the agent.
type Containerd interface {
	Install(context.Context) error
	// Check returns nil if the running containerd uses muster.
	Check(context.Context) error
	// Undo returns how many containers keep it from being complete.
	Undo(context.Context) (inUse int, err error)
	// HasPod reports whether there is a sandbox with the labels, running or not.
	HasPod(ctx context.Context, labels map[string]string) (bool, error)
}

type localContainerd struct {
	runtime install.Runtime
	check   func(context.Context) error
}

func newContainerd(in Installation) Containerd {
	r := install.Runtime{
		File: in.Containerd, Unit: in.ContainerdUnit, Restart: true,
		Mirror: in.Mirror, Socket: control.DefaultSocket, Store: in.Store, Snapshotter: in.Snapshotter,
	}
	return localContainerd{r, r.ContainerdCheck()}
}

func (c localContainerd) Check(ctx context.Context) error { return c.check(ctx) }

func (c localContainerd) Install(ctx context.Context) error {
	var change install.Change
	err := c.runtime.Containerd(ctx, &change)
	logChange(change)
	return err
}

func (c localContainerd) Undo(ctx context.Context) (int, error) {
	change := install.Change{Undo: true}
	c.runtime.Snapshotter = false
	err := c.runtime.Containerd(ctx, &change)
	if len(change.InUse) == 0 {
		logChange(change)
	}
	return len(change.InUse), err
}

func (c localContainerd) HasPod(ctx context.Context, labels map[string]string) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	_, all, err := c.runtime.Sandboxes(ctx, labels)
	return all > 0, err
}

func logChange(c install.Change) {
	for _, f := range c.Files {
		if f.Action != "unchanged" {
			slog.Info("containerd's configuration changed", "file", f.Path, "action", f.Action)
		}
	}
	for _, note := range c.Notes {
		slog.Info(note)
	}
}
