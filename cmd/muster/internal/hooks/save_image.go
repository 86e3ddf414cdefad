package hooks

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/jobhooks"
)

// exactRevision names the second mount of an image whose first one reuses files of an earlier version.
const exactRevision = "exact"

// A savedImage is the mounted image of a container that will be saved. A saved file outlives any correction of an index,
// so the mount reads only the image's own layers.
type savedImage struct {
	tree   string
	verify func(context.Context) error // returns when the digest of every layer has been verified
}

// imageToSave returns the image that is mounted at tree, or a second mount of it if that one reuses files.
func (r *Runner) imageToSave(ctx context.Context, s *step, tree string) (savedImage, error) {
	j := s.Job
	staged, err := r.stagedAt(ctx, j, tree)
	if err != nil {
		return savedImage{}, err
	}
	ref, err := origin.ParseReference(staged.Image)
	if err != nil {
		return savedImage{}, err
	}
	if ref.IsFile() { // it has no digests, and reuses nothing
		return savedImage{tree, func(context.Context) error { return nil }}, nil
	}
	j.Image, j.Ready = staged.Image, control.Complete
	if staged.State.Reused > 0 {
		j.Image, j.Revision = ref.WithDigest(staged.Digest).String(), exactRevision // the tag may have moved
		if tree, err = r.stageAsUser(ctx, s, j); err != nil {
			return savedImage{}, err
		}
	}
	return savedImage{tree, func(ctx context.Context) error { return r.awaitComplete(ctx, j) }}, nil
}

// stagedAt returns the job's staging operation that has a mount.
func (r *Runner) stagedAt(ctx context.Context, j jobhooks.Job, tree string) (control.JobStatus, error) {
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

func (r *Runner) awaitComplete(ctx context.Context, j jobhooks.Job) error {
	switch o := r.stageJob(ctx, j, nil, saveTimeout, nil); {
	case o.Code != 0:
		return errors.New(o.Text)
	case o.Ready != control.Complete:
		return fmt.Errorf("image %s was not downloaded completely", j.Image)
	}
	return nil
}
