// Package importer gives pyxis a lazily loaded squashfs file.
package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
	"github.com/muster-hpc/muster/jobhooks/slurm"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
)

// Hooks are the importer's two commands.
type Hooks struct {
	*hook.Call
	stager job.Stager

	// MountSquashfs mounts an image on dir as a squashfs file, from the calling user's own cache. Get needs it.
	MountSquashfs func(ctx context.Context, image, dir string) error
}

// New returns the hooks for one call.
func New(c *hook.Call) *Hooks {
	return &Hooks{Call: c, stager: job.StagerOf(c)}
}

// enrootReference parses docker://[USER@][REGISTRY#]IMAGE[:TAG]. USER is ignored.
func enrootReference(uri string) (origin.Reference, error) {
	if !strings.HasPrefix(uri, "docker://") {
		return origin.Reference{}, input.Errorf("%.200q is not a registry image: docker://[USER@][REGISTRY#]IMAGE[:TAG]", uri)
	}
	if _, name, ok := strings.Cut(uri, "@"); ok && !strings.HasPrefix(name, "sha256:") {
		uri = "docker://" + name
	}
	return origin.ParseReference(uri)
}

// An importerStep is the job and the step that pyxis calls for.
type importerStep struct{ job, step string }

func stepOfEnv() (s importerStep, err error) {
	for name, to := range map[string]*string{"SLURM_JOB_ID": &s.job, "SLURM_STEP_ID": &s.step} {
		n, err := strconv.ParseUint(os.Getenv(name), 10, 32)
		if err != nil {
			return s, input.Errorf("%s is %.40q: pyxis calls this in a job step of Slurm", name, os.Getenv(name))
		}
		*to = strconv.FormatUint(n, 10)
	}
	return s, nil
}

// own is the name of a stage for this step alone, and of its directory where there is no agent.
func (s importerStep) own() string { return "slurm-" + s.job + "." + s.step }

// Get prints the path of a squashfs file with the image that pyxis asks for.
func (r *Hooks) Get(ctx context.Context, uri string) error {
	step, err := stepOfEnv()
	if err != nil {
		return err
	}
	ref, err := enrootReference(uri)
	if err != nil {
		return err
	}
	path, err := r.stagedSquashfs(ctx, step, ref)
	if errors.Is(err, control.ErrNoAgent) {
		path, err = r.ownSquashfs(ctx, step, ref)
	}
	if _, unseen := os.Stat(path); err == nil && unseen != nil { // job_container/tmpfs gives jobs mounts of their own
		err = input.Unsupportedf("image %s: its mount is not visible to this job: "+
			"job_container.conf needs Shared=true (Slurm 23.02 and later), namespace.yaml 'shared: true'", ref)
	}
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(r.Out, path)
	return err
}

// stagedSquashfs has the agent show the image that the job's prolog staged, or stages it for this step.
func (r *Hooks) stagedSquashfs(ctx context.Context, step importerStep, ref origin.Reference) (string, error) {
	file, err := r.Client.Squashfs(ctx, control.SquashfsRequest{Job: "slurm-" + step.job, Image: ref.String()})
	if !job.NotStaged(err) {
		return file.Path, err
	}
	q := control.StageRequest{Job: step.own(), Image: ref.String(), Here: true, UID: -1, GID: -1, Pull: r.PullPolicy()}
	if q.Hosts, err = hostlist.ExpandAll(cmp.Or(os.Getenv("SLURM_STEP_NODELIST"), os.Getenv("SLURM_JOB_NODELIST"))); err != nil {
		return "", err
	}
	if q.Secret, err = r.Credentials(ctx, ref); err != nil {
		r.Logf("image %s: continuing without credentials: %v", ref, err)
	}
	waiting, cancel := context.WithTimeout(ctx, slurm.Patience(r.Hooks.Patience))
	defer cancel()
	job.RetryOutage(waiting, func() bool {
		var report *control.Report
		if report, err = r.Client.Stage(ctx, q, nil); err == nil {
			err = job.StageFailure(report)
		}
		return r.ExitCode(err) == control.CodeUnreachable
	})
	if err != nil {
		return "", err
	}
	file, err = r.Client.Squashfs(ctx, control.SquashfsRequest{Job: q.Job, Image: ref.String()})
	return file.Path, err
}

// importerDir is where this step's file is mounted without an agent.
func (r *Hooks) importerDir(step importerStep) (string, error) {
	dir, err := r.StoreDir()
	return filepath.Join(dir, "importer", step.own()), err
}

func (r *Hooks) ownSquashfs(ctx context.Context, step importerStep, ref origin.Reference) (string, error) {
	dir, err := r.importerDir(step)
	if err != nil {
		return "", err
	}
	path := filepath.Join(dir, image.SquashfsName)
	if _, err := lazyfs.Mounted(dir); err == nil { // asked again
		return path, nil
	}
	st, err := r.OpenStore() // creates the cache directory, which contains dir
	if err != nil {
		return "", err
	}
	if err := errors.Join(st.Close(), os.MkdirAll(dir, 0o700)); err != nil {
		return "", err
	}
	return path, r.MountSquashfs(ctx, ref.String(), dir)
}

// Release undoes Get. pyxis calls it for every step, often twice, so nothing to release is no error.
func (r *Hooks) Release(ctx context.Context) error {
	step, err := stepOfEnv()
	if err != nil {
		return err
	}
	dir, err := r.importerDir(step)
	if err != nil {
		return err
	}
	for try := 0; ; try++ { // a get that was killed may be mounting just now
		if _, err := lazyfs.Mounted(dir); err == nil {
			if _, err := mountd.Remove(ctx, dir); err != nil && !errors.Is(err, fs.ErrNotExist) {
				return err
			}
		}
		err := os.Remove(dir)
		if err == nil || errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) { // of an agent's store nothing is the user's
			break
		}
		if !errors.Is(err, unix.EBUSY) || ctx.Err() != nil || try == 100 {
			return err
		}
		time.Sleep(50 * time.Millisecond)
	}
	if err := r.stager.Unstage(ctx, control.UnstageRequest{Job: step.own(), Here: true}); !errors.Is(err, control.ErrNoAgent) {
		return err
	}
	return nil
}
