package step

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/shareddirs"
)

// enterHost replaces enterStep when a step has shared directories but no container. The step's namespaces keep the host's mounts. The
// step runs even if this setup fails, unless the step has been cancelled.
func (r *Hooks) enterHost(ctx context.Context, s step, invalid error) {
	defer r.releaseStep(ctx, &s)
	if invalid != nil {
		r.plugin.say("%s", shareddirs.Fallback(invalid, s.Getenv(shareddirs.Variable)))
		r.plugin.tell("host", "")
		return
	}
	h, cancelled := r.prepareHost(ctx, &s)
	if h != nil {
		defer h.Close()
	}
	if s.over {
		r.releaseEndedJob(ctx, s.Job)
	}
	if cancelled {
		r.plugin.tellCancelled("the job was ended before its shared directories were mounted")
		return
	}
	if h == nil {
		r.plugin.tell("host", "")
		return
	}
	r.plugin.tell("watch", "")
	if h.Tell(r.Out, s.Env) == nil {
		_, _ = os.Stdin.Read(make([]byte, 1)) // until the tasks have ended
	}
}

// prepareHost calls holdHost with a timeout, and reports whether the step or its job was cancelled meanwhile.
func (r *Hooks) prepareHost(ctx context.Context, s *step) (h *runtime.Holding, cancelled bool) {
	wanted, prepared := r.untilAbandoned(ctx, s)
	defer prepared()
	ctx, cancel := context.WithTimeout(wanted, r.patience(s.Job))
	defer cancel()
	h = r.holdHost(ctx, s)
	return h, !r.mayStart(wanted, s)
}

// holdHost returns nil, after a warning, if no directory is served.
func (r *Hooks) holdHost(ctx context.Context, s *step) *runtime.Holding {
	s.EnsureHome(ctx)
	dirs := r.sharedDirs(s).Unserved()
	if len(dirs) == 0 {
		return nil
	}
	if err := s.checkHostView(); err != nil {
		if s.Speaks() {
			r.plugin.say("%s", shareddirs.Fallback(err, shareddirs.Paths(dirs)...))
		}
		return nil
	}
	s.Ready = control.Mounted
	covers := r.stageShared(ctx, s, dirs)
	if len(covers) == 0 {
		return nil
	}
	h, err := runtime.Hold(ctx, withCovers(runtime.HoldOptions{}, covers))
	if err != nil {
		r.plugin.say("on node %s, %s", s.Here, uncovered(err, covers))
	}
	return h
}

// checkHostView returns an error if the step's tasks would lose something in namespaces of their own.
func (s *step) checkHostView() error {
	for _, dir := range s.PrivateDirs {
		if !slices.Contains(attachedDirs, filepath.Clean(dir)) {
			return fmt.Errorf("the step would lose the job's private %s; use 'muster host-exec'", dir)
		}
	}
	switch {
	case s.UID == 0:
		return errors.New("root would lose its privileges; use 'muster host-exec'")
	case s.Getenv("SLURM_CONTAINER") != "" || s.Getenv("PYXIS_CONTAINER_IMAGE") != "" || s.Getenv("PYXIS_CONTAINER_NAME") != "":
		return errors.New("another program creates the step's container")
	}
	_, err := os.Stat(s.Dir) // the tasks must change to it again
	return err
}
