package hooks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/jobopts"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// SlurmProlog mounts the job's image. It fails, which drains the node, only if the node cannot mount anything.
func (r *Runner) SlurmProlog(ctx context.Context) error {
	return r.withinSlurmTimeout(ctx, "Prolog", r.slurmProlog)
}

// SlurmEpilog releases the job's images. It never fails: the agent cleans up what an epilog leaves.
func (r *Runner) SlurmEpilog(ctx context.Context) error {
	return r.withinSlurmTimeout(ctx, "Epilog", func(ctx context.Context) error {
		j, err := slurm.Prolog(r.getenv, func(string) error { return nil })
		if errors.Is(err, jobhooks.ErrEnvironment) {
			r.logf("%v", err)
			return nil
		}
		r.releaseJob(ctx, j)
		return nil
	})
}

// withinSlurmTimeout returns before Slurm would kill a hook and drain the node, even if the hook is stuck in a system
// call. kind is "Prolog" or "Epilog".
func (r *Runner) withinSlurmTimeout(ctx context.Context, kind string, hook func(context.Context) error) error {
	limit := slurm.Timeout(r.slurmSettings(), kind)
	if limit == 0 {
		return hook(ctx)
	}
	left := limit*9/10 - r.age()
	ctx, cancel := context.WithTimeout(ctx, left)
	defer cancel()
	select {
	case err := <-inBackground(func() error { return hook(ctx) }):
		return err
	case <-time.After(left):
		r.logf("giving up before Slurm's %s timeout of %v", kind, limit)
		return nil
	}
}

// slurmJob reads the job, and its encoded container options, from a prolog's environment. Errors are slurm.Prolog's.
func (r *Runner) slurmJob() (s step, options string, err error) {
	options = cmp.Or(r.getenv("SPANK_MUSTER_OPTIONS"), singleOptions(r.getenv, "SPANK_"))
	if s.Job, err = slurm.Prolog(r.getenv, parsesAsReference); err != nil {
		return s, options, err
	}
	s.Dir = cmp.Or(r.getenv("SLURM_JOB_WORK_DIR"), "/")
	settings, err := jobopts.Decode(options)
	if err == nil { // the image may come from the job's comment
		err = s.configure(append(settings, jobopts.Setting{Name: "image", Value: s.Image}))
	}
	if err != nil && options == "" && slurm.Incidental(r.getenv) {
		return s, options, jobhooks.ErrNoImage
	}
	if err != nil {
		err = invalidRequest{err}
	}
	return s, options, err
}

// invalidRequest makes an error in a job's options count as an invalid image, which holds the job.
type invalidRequest struct{ error }

func (invalidRequest) Is(target error) bool { return target == jobhooks.ErrImage }

func (r *Runner) slurmProlog(ctx context.Context) error {
	s, options, invalid := r.slurmJob()
	j := s.Job
	if errors.Is(invalid, jobhooks.ErrEnvironment) {
		r.logf("%v", invalid)
		return nil
	}
	if options != "" && r.getenv("SLURM_HET_JOB_ID") != "" {
		if err := r.saveComponentOptions(j, options); err != nil {
			r.logf("job %s: %v", j.ID, err)
		}
	}
	if errors.Is(invalid, jobhooks.ErrNoImage) {
		return nil
	}
	// A requeued job may have run here before without an epilog.
	_ = os.Remove(r.recordPath(j.Stage()) + stepSuffix)
	r.removeContainers(j)

	conf := r.slurmSettings()
	left := slurm.Deadline(math.MaxInt64, conf) - r.age()
	p := prolog{Job: j, invalid: invalid, deadline: min(r.Hooks.Deadline, left), limit: min(slurm.ResolveDeadline(r.Hooks.Deadline, conf), left)}
	incidental := invalid == nil && slurm.Incidental(r.getenv)
	if incidental {
		p.limit = p.deadline
	}
	var mounts sync.WaitGroup
	if invalid == nil {
		mounts.Go(func() { logPanic(func() { r.stageMounts(ctx, p, s.Options.Mounts) }) })
	}
	v, o := r.mountFor(ctx, p)
	mounts.Wait()
	if v == jobhooks.Hold && o.Code == control.CodeUnauthorized && r.stepsMayBeAuthorized(ctx, j) {
		r.logf("job %s is not held: its steps may find credentials that a prolog cannot", j.ID)
		return nil
	}
	if v != jobhooks.Go && incidental {
		r.logf("job %s runs without the image: its comment may mean something else", j.ID)
		return nil
	}
	if v != jobhooks.Go {
		return r.applyVerdict(ctx, j, v, o)
	}
	if err := r.prepareSteps(j, options, conf); err != nil {
		r.logf("job %s: its steps will start more slowly: %v", j.ID, err)
	}
	if _, err := os.Stat(filepath.Join(filepath.Dir(r.SlurmConf()), "oci.conf")); err == nil {
		if err := r.writeBundle(ctx, j); err != nil {
			r.logf("job %s: no bundle for --container: %v", j.ID, err)
		}
	}
	return nil
}

// stepsMayBeAuthorized reports whether the job's environment, which only its steps have, may yield other credentials.
// The steps of a job with a comment instead of --image stage nothing.
func (r *Runner) stepsMayBeAuthorized(ctx context.Context, j jobhooks.Job) bool {
	return r.getenv("SPANK_MUSTER_AUTH_ENV") != "" || r.getenv("SPANK_"+slurm.VarImage) != "" && r.credentialsMayDiffer(ctx, j)
}

// stageMounts stages a job's additional mounts ahead of its steps, which report any failure.
func (r *Runner) stageMounts(ctx context.Context, p prolog, mounts []jobopts.Mount) {
	ctx, cancel := context.WithTimeout(ctx, p.deadline)
	defer cancel()
	for _, m := range mounts {
		p.Image = m.Image
		r.stageJob(ctx, p.Job, r.credentialsOf(ctx, p.Job, nil), p.deadline, nil)
	}
}

// saveComponentOptions keeps the options of one component of a heterogeneous job for its steps.
func (r *Runner) saveComponentOptions(j jobhooks.Job, options string) error {
	if err := r.writeRecord(j, jobRecord{Job: j.Stage(), Image: j.Image, UID: j.UID}); err != nil {
		return err
	}
	return writeFileFor(r.recordPath(j.Stage())+optionsSuffix, []byte(options), j.UID)
}

// slurmCommand runs one of Slurm's client commands.
func (r *Runner) slurmCommand(ctx context.Context, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, r.slurmProgram(args[0]), args[1:]...)
	cmd.Dir = "/"
	cmd.Env = append(r.environment(), "SLURM_TIME_FORMAT=%s")
	cmd.WaitDelay = time.Second
	out, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s %s: %w: %s", args[0], args[1], err, jobhooks.Printable(string(out), 300))
	}
	return string(out), nil
}

// slurmProgram finds a client in the hook's PATH, which is not this process's when the agent runs the hook, and then
// in the prefix that holds slurm.conf.
func (r *Runner) slurmProgram(name string) string {
	prefix := filepath.Dir(filepath.Dir(r.SlurmConf()))
	for _, dir := range append(filepath.SplitList(r.getenv("PATH")), filepath.Join(prefix, "bin"), "/usr/local/bin", "/usr/bin") {
		if path, err := exec.LookPath(filepath.Join(dir, name)); err == nil && filepath.IsAbs(dir) {
			return path
		}
	}
	return name
}

// SlurmConf returns the path of slurm.conf: $SLURM_CONF, the usual place, or slurmd's copy in a configless cluster.
func (r *Runner) SlurmConf() string {
	if f := r.getenv("SLURM_CONF"); f != "" {
		return f
	}
	const site, fetched = "/etc/slurm/slurm.conf", "/run/slurm/conf/slurm.conf"
	if _, err := os.Stat(site); err != nil {
		if _, err := os.Stat(fetched); err == nil {
			return fetched
		}
	}
	return site
}

// slurmSettings returns slurm.conf with its includes, skipping files that cannot be read.
func (r *Runner) slurmSettings() []byte {
	conf, _ := slurm.Whole(r.SlurmConf(), func(path string) ([]byte, error) { return readOr(path), nil })
	return conf
}
