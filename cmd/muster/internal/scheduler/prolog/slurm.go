package prolog

import (
	"context"
	"encoding/json"
	"errors"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/jobopts"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/queue"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// SlurmProlog mounts the job's image. It fails, which drains the node, only if the node cannot mount anything.
func (r *Hooks) SlurmProlog(ctx context.Context) error {
	return r.slurm.WithinTimeout(ctx, "Prolog", r.slurmProlog)
}

// SlurmEpilog releases the job's images. It never fails: the agent cleans up what an epilog leaves.
func (r *Hooks) SlurmEpilog(ctx context.Context) error {
	return r.slurm.WithinTimeout(ctx, "Epilog", func(ctx context.Context) error {
		j, err := slurm.Prolog(r.Getenv, func(string) error { return nil })
		if errors.Is(err, jobhooks.ErrEnvironment) {
			r.Logf("%v", err)
			return nil
		}
		job.Release(ctx, r.Call, j)
		return nil
	})
}

func (r *Hooks) slurmProlog(ctx context.Context) error {
	s, options, invalid := r.slurm.Job()
	j := s.Job
	if errors.Is(invalid, jobhooks.ErrEnvironment) {
		r.Logf("%v", invalid)
		return nil
	}
	if options != "" && r.Getenv("SLURM_HET_JOB_ID") != "" {
		if err := r.saveComponentOptions(j, options); err != nil {
			r.Logf("job %s: %v", j.ID, err)
		}
	}
	// A requeued job may have run here before without an epilog.
	_ = os.Remove(r.records.Path(j.Stage()) + job.StepSuffix)
	_ = os.Remove(r.records.Path(j.Stage()) + job.FailureSuffix)
	job.RemoveContainers(r.Call, j)
	if errors.Is(invalid, jobhooks.ErrNoImage) {
		return nil
	}

	conf := r.slurm.Settings()
	left := slurm.Deadline(math.MaxInt64, conf) - r.Age()
	p := prolog{Job: j, dir: s.Dir, invalid: invalid, deadline: min(r.Hooks.Deadline, left), limit: min(slurm.ResolveDeadline(r.Hooks.Deadline, conf), left)}
	incidental := invalid == nil && slurm.Incidental(r.Getenv)
	if incidental {
		p.limit = p.deadline
	}
	var mounts sync.WaitGroup
	if invalid == nil {
		mounts.Go(func() { hook.LogPanic(func() { r.stageMounts(ctx, p, s.Options.Mounts) }) })
	}
	v, o := r.mountFor(ctx, p)
	mounts.Wait()
	isWholeComment := r.Getenv("SPANK_"+slurm.VarImage) == "" && !slurm.Incidental(r.Getenv)
	if isWholeComment && o.Code != 0 && v != jobhooks.Wait {
		r.stopTasks(j, jobhooks.Message(j, o))
	}
	if v == jobhooks.Hold && lacksCredentials(o) && r.stepsMayBeAuthorized(ctx, j) {
		r.Logf("job %s is not held: its steps may find credentials that a prolog cannot", j.ID)
		return nil
	}
	if v != jobhooks.Go && incidental {
		r.Logf("job %s runs without the image: its comment may mean something else", j.ID)
		return nil
	}
	if v != jobhooks.Go {
		return r.slurm.ApplyVerdict(ctx, j, v, o)
	}
	if !o.Offline && o.Fallback == "" && !o.Late { // only muster itself warns the user, or waits
		if err := r.prepareSteps(j, options, conf); err != nil {
			r.Logf("job %s: its steps will start more slowly: %v", j.ID, err)
		}
	}
	if _, err := os.Stat(filepath.Join(filepath.Dir(r.slurm.Conf()), "oci.conf")); err == nil {
		if err := r.writeBundle(ctx, j); err != nil {
			r.Logf("job %s: no bundle for --container: %v", j.ID, err)
		}
	}
	return nil
}

// stopTasks makes the job's tasks on this node fail with a message. They would otherwise take the host's files for the image's.
func (r *Hooks) stopTasks(j jobhooks.Job, message string) {
	if err := job.WriteFileFor(r.records.Path(j.Stage())+job.FailureSuffix, []byte(message), j.UID); err != nil {
		r.Logf("job %s may run without $MUSTER_ROOTFS: %v", j.ID, err)
	}
}

// stepsMayBeAuthorized reports whether the job's environment, which only its steps have, may yield other credentials.
// The steps of a job with a comment instead of --image stage nothing.
func (r *Hooks) stepsMayBeAuthorized(ctx context.Context, j jobhooks.Job) bool {
	return r.Getenv("SPANK_MUSTER_AUTH_ENV") != "" || r.Getenv("SPANK_"+slurm.VarImage) != "" && r.lookup.MayDiffer(ctx, j)
}

// saveComponentOptions keeps the options of one component of a heterogeneous job for its steps.
func (r *Hooks) saveComponentOptions(j jobhooks.Job, options string) error {
	if err := r.records.Write(j, job.Record{Job: j.Stage(), Image: j.Image, UID: j.UID}); err != nil {
		return err
	}
	return job.WriteFileFor(r.records.Path(j.Stage())+job.OptionsSuffix, []byte(options), j.UID)
}

// prepareSteps saves the description of the job's container for cmd/step, which starts sooner than muster. It does so
// only if that description cannot depend on the step.
func (r *Hooks) prepareSteps(j jobhooks.Job, options string, conf []byte) error {
	settings, err := jobopts.Decode(options)
	perStep := func(s jobopts.Setting) bool { return s.Name != "image" && !s.Is("ready") && !s.Is("pull") }
	isPattern := func(e string) bool { return !strings.Contains(e, "=") }
	if err != nil || len(settings) == 0 || slices.ContainsFunc(settings, perStep) ||
		slices.ContainsFunc(r.Entry.Env, isPattern) || job.IsImageFile(j.Image) {
		return err
	}
	record, err := job.ReadRecord(r.records.Path(j.Stage()))
	if err != nil {
		return err
	}
	spec, err := job.DescribeContainer(r.Call, &job.Request{Job: j, HostPaths: queue.SlurmHostPaths(conf, j.Here)}, record.Rootfs, "", nil)
	if err != nil || spec.Startup != nil {
		return err
	}
	b, err := json.Marshal(runtime.Step{
		Image: j.Image, Options: options, Hold: spec.Root, Env: spec.Command.Env,
		SettingsFile: r.Snapshot.Path, Settings: r.Snapshot.Text,
	})
	if err != nil {
		return err
	}
	return job.WriteFileFor(r.records.Path(j.Stage())+job.StepSuffix, b, j.UID)
}
