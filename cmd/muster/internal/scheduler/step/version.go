package step

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/ztoc"
)

// stageJobsVersion is stageAsUser for a mount that may give way to the job's later steps.
//
// That may happen on only some nodes, which must not get a newer version of a tag than the others. So each node records the digest
// as a symbolic link in the job's directory.
func (r *Hooks) stageJobsVersion(ctx context.Context, s *step, j jobhooks.Job) (string, error) {
	ref, err := origin.ParseReference(j.Image)
	if err != nil {
		return "", err
	}
	if s.JobNodes <= 1 || ref.Digest != "" || ref.IsFile() {
		return r.stageAsUser(ctx, s, j)
	}
	dir := job.ContainersDir(r.Call, s.Job)
	link := filepath.Join(dir, "@version-"+store.Key(ref.String()))
	recorded, _ := os.Readlink(link) // the first step finds none
	if recorded != "" {
		r.awaitAgent(ctx, s)
	}
	resolvesAgain := func() bool { return j.Revision != "" || !r.isOnAllNodes(ctx, s, ref) }
	if recorded != "" && job.OwnedDir(dir, s.UID) && resolvesAgain() {
		j.Image, j.FromTag = ref.WithDigest(ztoc.Digest(recorded)).String(), true
		return r.stageAsUser(ctx, s, j)
	}
	isOfWholeJob := recorded != "" || len(s.Hosts) == s.JobNodes
	if j.Revision != "" || !isOfWholeJob {
		return r.stageAsUser(ctx, s, j)
	}
	if err := job.MakeContainersDir(dir, s.UID); err != nil {
		return r.stageAsUser(ctx, s, j)
	}
	tree, err := r.stage(ctx, s, j, true)
	if err != nil {
		if failed := r.stagedOnAllNodes(ctx, s, ref); failed.State.Code == jobhooks.CodeNoSpace { // the other nodes may have room
			_ = os.Symlink(string(failed.Digest), link)
		}
		return "", err
	}
	mounted, _ := r.stagedAt(ctx, j, tree)
	staged := mounted.Digest
	_ = os.Symlink(string(staged), link) // another step may have made it
	recorded, _ = os.Readlink(link)
	switch {
	case staged == "" || recorded == "": // without a record, the mount must stay
		return r.stageAsUser(ctx, s, j)
	case recorded != string(staged):
		return "", fmt.Errorf("image %s: the tag has moved since an earlier step; name the image by its digest", j.Image)
	}
	return tree, nil
}

// awaitAgent waits for an agent that is restarting or stalled. Its silence would look as if the image had been evicted.
func (r *Hooks) awaitAgent(ctx context.Context, s *step) {
	ctx, cancel := context.WithTimeout(ctx, job.AgentRestartTimeout)
	defer cancel()
	for {
		_, err := r.Client.Status(ctx, control.StatusRequest{Job: s.Stage()})
		if !errors.Is(err, control.ErrNoAgent) || ctx.Err() != nil {
			return
		}
		_ = await.Sleep(ctx, job.AgentRestartTimeout/20) // the next request notices the timeout
	}
}
