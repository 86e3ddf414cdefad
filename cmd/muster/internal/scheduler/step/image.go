package step

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/internal/sharedfs"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/lazyfs"
)

// revision names the version of an image file or directory that the step is to see: an earlier step may have changed it.
// It returns "" for anything else, and leaves reporting errors to the agent.
//
// Only a listing shows whether a file in a directory was overwritten, and only one node should make it. So the step gets one
// of its own, unless the directory is the root of a container that outlives the step.
func (s *step) revision(image string) string {
	ref, _ := origin.ParseReference(image)
	version, err := hostpath.VersionOf(ref.File)
	switch {
	case err != nil:
		return ""
	case version.IsDir() && s.Number != "" && (image != s.Image || s.Options.Name == ""):
		return s.listingRevision()
	case version.IsDir() || len(s.Hosts) == 1 || sharedfs.Contains(ref.File):
		return version.OnAllNodes(hostpath.StepKey)
	}
	return version.OnAllNodes(hostpath.StepCopiesKey)
}

// listsInherited reports whether image is a directory that the step inherits from its job. The step must list such a directory again,
// because the job's script may have changed it since the prolog.
func (s *step) listsInherited(image string) bool {
	inherited := s.InheritedImage
	if image != s.Image {
		inherited = len(s.Options.Mounts) > s.OwnMounts
	}
	return inherited && job.IsImageFile(image) && s.revision(image) == s.listingRevision()
}

// tagRevision keeps a step on some of its job's nodes from sharing a mount with steps on others. Otherwise some of its
// nodes would have the version of an earlier step, and the rest a newer one. It is "" for a version that all nodes have.
func (r *Hooks) tagRevision(ctx context.Context, s *step, image string) string {
	ref, _ := origin.ParseReference(image)
	switch {
	case len(s.Hosts) >= s.JobNodes || ref.Digest != "" || image != s.Image && !s.RereadMounts || r.isOnAllNodes(ctx, s, ref):
		return ""
	case len(s.Hosts) > 1 && s.Options.Name == "": // a job may have any number of such sets, so the mount ends with the step
		return s.listingRevision()
	}
	sum := fnv.New64a()
	_, _ = io.WriteString(sum, strings.Join(s.Hosts, ","))
	return fmt.Sprintf("nodes %x", sum.Sum64())
}

// isOnAllNodes reports whether the prolog or an earlier step has staged an image for the whole job.
func (r *Hooks) isOnAllNodes(ctx context.Context, s *step, ref origin.Reference) bool {
	staged := r.stagedOnAllNodes(ctx, s, ref)
	return staged.Image != "" && staged.State.Phase != control.PhaseFailed
}

// stagedOnAllNodes returns that staging operation, or else one that has failed, or else the zero value.
func (r *Hooks) stagedOnAllNodes(ctx context.Context, s *step, ref origin.Reference) (found control.JobStatus) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	status, _ := r.Client.Status(ctx, control.StatusRequest{Job: s.Stage()}) // staging reports an absent agent
	for _, staged := range status.Jobs {
		isBetter := found.Image == "" || found.State.Phase == control.PhaseFailed
		if isBetter && staged.Image == ref.String() && len(staged.Hosts) == s.JobNodes {
			found = staged
		}
	}
	return found
}

func (s *step) listingRevision() string { return "step " + s.Number }

// releaseListings unmounts the directories that were staged for this step alone. If that fails, the epilog does it.
func (r *Hooks) releaseListings(ctx context.Context, s *step) {
	if !s.listed {
		return
	}
	s.listed = false
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), job.ReleaseTimeout)
	defer cancel()
	if err := r.stager.Unstage(ctx, control.UnstageRequest{Job: s.Stage(), Revision: s.listingRevision(), Here: true, Spare: true}); err != nil {
		r.Logf("job %s: %v", s.ID, err)
	}
}

// rootTree returns the mounted image of the step's container. If that has a name, it is opened as named.
func (r *Hooks) rootTree(ctx context.Context, s *step, named *namedContainer) (string, error) {
	mount := func() (string, error) { return r.mountedImage(ctx, s, s.Image) }
	if s.Options.Name == "" {
		return mount()
	}
	tree, err := named.open(ctx, job.ContainersDir(r.Call, s.Job), s, mount, func(tree string) error { return r.checkCurrent(ctx, s, tree) })
	if err == nil {
		err = checkMounted(tree, s.Here)
	}
	if err != nil {
		return "", fmt.Errorf("container %q on node %s: %w", s.Options.Name, s.Here, err)
	}
	return tree, nil
}

// checkCurrent returns an error unless tree has the version of the step's image that its other nodes get.
func (r *Hooks) checkCurrent(ctx context.Context, s *step, tree string) error {
	current, err := r.mountedImage(ctx, s, s.Image)
	if err != nil || current == tree {
		return err
	}
	was, wasErr := r.stagedAt(ctx, s.Job, tree)
	now, nowErr := r.stagedAt(ctx, s.Job, current)
	if err := cmp.Or(wasErr, nowErr); err != nil || was.Digest == now.Digest {
		return err
	}
	return fmt.Errorf("it has an earlier version of %s than the step's other nodes would get; choose another name", s.Image)
}

// mountedImage returns where an image is mounted for the step's job, staging it unless the prolog has.
func (r *Hooks) mountedImage(ctx context.Context, s *step, image string) (string, error) {
	record, err := job.ReadRecord(r.records.Path(s.Stage()) + job.UserSuffix)
	if err != nil {
		return "", fmt.Errorf("image %s: reading the prolog's record: %w", image, err)
	}
	j, began := s.Job, time.Now()
	j.Image = image
	// A Flux instance without an image may run any number of images in turn, so each of its jobs releases the image that it used.
	releasesImage := s.Scheduler == "flux" && s.Number != "" && record.Image == "" && s.Options.Name == "" &&
		(!s.InheritedImage || s.Instance != "")
	if releasesImage || s.listsInherited(image) {
		record, j.Revision = job.Record{}, s.listingRevision()
	} else if record.Image != image || s.Reread && job.IsImageFile(image) {
		record = job.Record{}
		if !job.IsImageFile(image) {
			j.Revision = r.tagRevision(ctx, s, image)
		} else if image == s.Image || s.RereadMounts {
			j.Revision = s.revision(image)
		}
	}
	if image == s.Image {
		s.rootRevision = j.Revision
	}
	if record.Error != "" && record.Code != control.CodeUnauthorized { // the job's environment may have other credentials
		return "", errors.New(strings.TrimPrefix(record.Error, "muster: "))
	}
	if s.Number != "" && s.Number != "0" && !s.IsScript { // an earlier step has said it
		record.Fallback = ""
	}
	r.warn(s, image, record.Offline, record.Fallback)
	tree := record.Rootfs
	if tree == "" {
		// Set s.listed before staging, so that the image is released even if staging fails.
		s.listed = s.listed || releasesImage
		s.waitingSince = cmp.Or(record.WaitingSince(time.Now().Add(-r.Age())), began)
		if tree, err = r.stageJobsVersion(ctx, s, j); err != nil {
			return "", err
		}
		s.listed = s.listed || j.Revision == s.listingRevision() // an agent without directories would release the whole job
	} else if record.Ready != "" && isHigher(j.Ready, record.Ready) { // the step's own option
		if err := r.awaitReadiness(ctx, s, j, began); err != nil {
			return "", err
		}
	} else if record.Pending != "" {
		j.Ready = record.Pending
		if err := r.awaitReadiness(ctx, s, j, record.PendingSince); err != nil {
			return "", err
		}
	}
	if err := checkMounted(tree, s.Here); err != nil {
		return "", fmt.Errorf("image %s: %w", image, err)
	}
	return tree, nil
}

func isHigher(a, b control.Ready) bool {
	levels := []control.Ready{control.Mounted, control.Warm, control.Complete}
	return slices.Index(levels, a) > slices.Index(levels, b)
}

// awaitReadiness continues the prolog's wait for an image that is already mounted. It fails only if the step is cancelled.
//
// It ends three quarters of the patience after since, which leaves a step the rest for its mounts. After that, it only checks.
func (r *Hooks) awaitReadiness(ctx context.Context, s *step, j jobhooks.Job, since time.Time) error {
	patience := r.patience(j)
	limit := max(patience*3/4-time.Since(since), min(job.TasksTimeout, patience/4))
	stager := r.stager
	stager.Step, stager.Since = s.Number, time.Now()
	o := stager.Stage(ctx, j, nil, limit, r.progressOf(j).update)
	s.over = o.Over
	if o.Over || errors.Is(ctx.Err(), context.Canceled) {
		return fmt.Errorf("image %s: the job was ended before the image was %s", j.Image, j.Ready)
	}
	r.warnIfNotReady(j, o)
	return nil
}

func (r *Hooks) warnIfNotReady(j jobhooks.Job, o jobhooks.Outcome) {
	if o.Late || o.Code != 0 {
		r.plugin.say("image %s: starting on node %s before it is %s: %s", j.Image, j.Here, j.Ready, cmp.Or(o.Text, "the wait has timed out"))
	}
}

// warn tells the user how staging has differed from the usual. Only the node that has resolved the image knows that, but behind
// a firewall each node resolves it.
func (r *Hooks) warn(s *step, image string, offline bool, fallback string) {
	if offline {
		r.plugin.say("image %s: %s", image, outage.Warning)
	}
	if fallback == "" {
		return
	}
	hasOtherTellers := len(s.Hosts) > 1 || jobswarm.ArrayJob(s.Getenv) != ""
	wasTold := hasOtherTellers && jobswarm.WasTold(s.Getenv, s.Stage(), image)
	if !wasTold {
		r.plugin.say("image %s: %s", image, fallback)
	}
}

// checkMounted keeps a step from entering the empty directory under a mount that it cannot see.
func checkMounted(tree, node string) error {
	if _, err := lazyfs.Mounted(tree); err != nil {
		return fmt.Errorf("its mount on node %s is gone or not visible to this job (%w); if Slurm gives jobs their own mount "+
			"namespace, it needs 'shared: true' in namespace.yaml or Shared=true in job_container.conf", node, err)
	}
	return nil
}
