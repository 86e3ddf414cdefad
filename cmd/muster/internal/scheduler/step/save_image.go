package step

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/save"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/jobhooks"
)

// exactRevision names the second mount of an image whose first one reuses files of an earlier version.
const exactRevision = "exact"

// statusTimeout is how long an agent may take to answer before it counts as absent.
const statusTimeout = 30 * time.Second

// A savedImage is the mounted image of a container that will be saved. A saved file outlives any correction of an index,
// so the mount reads only the image's own layers.
type savedImage struct {
	tree   string
	watch  func(context.Context)       // notes when the image is complete, in case verify finds no agent
	verify func(context.Context) error // returns when the digest of every layer has been verified
}

// imageToSave returns the image that is mounted at tree, or a second mount of it if that one reuses files.
func (r *Hooks) imageToSave(ctx context.Context, s *step, tree string) (savedImage, error) {
	j := s.Job
	staged, err := r.stagedAt(ctx, j, tree)
	if err != nil {
		return savedImage{}, err
	}
	ref, err := origin.ParseReference(staged.Image)
	if err != nil {
		return savedImage{}, err
	}
	j.Image, j.Ready, j.Revision = staged.Image, control.Complete, s.rootRevision
	if ref.IsFile() { // it has no digests, and reuses nothing
		if staged.State.Ready != control.Complete {
			r.cacheSource(ctx, j)
		}
		return savedImage{tree, func(context.Context) {}, func(context.Context) error { return nil }}, nil
	}
	if staged.State.Reused > 0 {
		j.Image, j.Revision = ref.WithDigest(staged.Digest).String(), exactRevision // the tag may have moved
		j.FromTag = j.FromTag || ref.Digest == ""
		if tree, err = r.stageAsUser(ctx, s, j); err != nil {
			return savedImage{}, err
		}
	}
	var complete atomic.Bool
	complete.Store(staged.State.Mount == tree && staged.State.Ready == control.Complete)
	return savedImage{
		tree: tree,
		watch: func(ctx context.Context) {
			job.RetryOutage(ctx, func() bool {
				if now, _ := r.stagedAt(ctx, j, tree); now.State.Ready == control.Complete {
					complete.Store(true)
				}
				return !complete.Load()
			})
		},
		verify: func(ctx context.Context) error {
			once, cancel := context.WithTimeout(ctx, statusTimeout)
			defer cancel()
			status, err := r.Client.Status(once, control.StatusRequest{Job: j.Stage()})
			if err != nil && complete.Load() {
				return nil
			}
			if done, err := verified(status.Jobs, tree); done || err != nil {
				return err
			}
			return r.awaitComplete(ctx, j)
		},
	}, nil
}

// cacheSource has the agent read all of an image file or directory before the tasks start. Saving needs every byte, and
// the source may have changed by then.
func (r *Hooks) cacheSource(ctx context.Context, j jobhooks.Job) {
	limit := (r.patience(j) - r.Age()) / 2 // the rest is for starting the container
	if o := r.stager.Stage(ctx, j, nil, limit, nil); o.Ready != control.Complete {
		r.plugin.say("image %s is not fully cached on node %s, so saving may fail if it changes during the step", j.Image, j.Here)
	}
}

// verified reports whether the image at tree is complete. Even then it can fail, if a peer's index proves wrong.
func verified(jobs []control.JobStatus, tree string) (bool, error) {
	for _, staged := range jobs {
		switch state := staged.State; {
		case state.Mount != tree:
		case state.Code == jobhooks.CodeNoSpace: // staging it again resumes the download
			return false, nil
		case state.Phase == control.PhaseFailed:
			return false, fmt.Errorf("image %s: %s", staged.Image, state.Error)
		default:
			return state.Ready == control.Complete, nil
		}
	}
	return false, nil
}

// stagedAt returns the job's staging operation that has a mount.
func (r *Hooks) stagedAt(ctx context.Context, j jobhooks.Job, tree string) (control.JobStatus, error) {
	status, err := r.Client.Status(ctx, control.StatusRequest{Job: j.Stage()})
	if err != nil {
		return control.JobStatus{}, err
	}
	i := slices.IndexFunc(status.Jobs, func(staged control.JobStatus) bool { return staged.State.Mount == tree })
	if i < 0 {
		return control.JobStatus{}, fmt.Errorf("the agent of node %s does not know the mount %s", j.Here, tree)
	}
	return status.Jobs[i], nil
}

// awaitComplete outlasts outages of the agent and the registry and a full cache, because the container's writes are lost if it fails.
func (r *Hooks) awaitComplete(ctx context.Context, j jobhooks.Job) error {
	var o jobhooks.Outcome
	job.RetryOutage(ctx, func() bool {
		o = r.stager.Stage(ctx, j, nil, save.Timeout, nil)
		return o.Code == jobhooks.CodeNoAgent || o.Code == control.CodeUnreachable || o.Code == jobhooks.CodeNoSpace
	})
	switch {
	case o.Code != 0:
		return errors.New(o.Text)
	case o.Ready != control.Complete:
		return fmt.Errorf("image %s was not downloaded completely", j.Image)
	}
	return nil
}
