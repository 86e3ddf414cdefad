package open

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/internal/sitepolicy"
	"github.com/muster-hpc/muster/ztoc"
)

// Approve asks policy.command, once for all tasks of a job.
func (p Opener) Approve(ctx context.Context, job string, q sitepolicy.Question) error {
	return p.approveOnce(ctx, job, q, func() string { return q.Ask(ctx, p.Config.Policy.Command) })
}

// approveCopy returns a value for image.Options.OnResolved that takes over the agent's approval of a manifest.
func (p Opener) approveCopy(ctx context.Context, job string, approved ztoc.Digest) func(origin.Image) error {
	return func(img origin.Image) error {
		q := sitepolicy.About(img, uint32(os.Geteuid()))
		if img.Digest != approved {
			return p.Approve(ctx, job, q)
		}
		return p.approveOnce(ctx, job, q, func() string { return "" })
	}
}

func (p Opener) approveOnce(ctx context.Context, job string, q sitepolicy.Question, ask func() string) error {
	command := p.Config.Policy.Command
	if command == "" {
		return nil
	}
	// A job's ID comes back after a requeue, and on another cluster with the same home directory.
	run := launch.Environment(os.Environ()).Matching("SLURM_RESTART_COUNT", "SLURM_CLUSTER_NAME", "SLURM_JOB_START_TIME")
	subject := fmt.Sprintln(command, q, run)
	if q.Digest == "" { // the job may replace a file or a directory
		subject += identityOf(q.Name)
	}
	reason := jobswarm.Once(ctx, job, subject, sitepolicy.Timeout+5*time.Second, ask) // outlast the task that asks
	return q.Verdict(ctx, reason)
}

// identityOf changes if a path leads to another version of a file, or to another directory.
func identityOf(path string) string {
	if version, err := hostpath.VersionOf(path); err == nil && !version.IsDir() {
		return version.OnAllNodes(hostpath.StepKey)
	}
	var dir unix.Statx_t
	if err := unix.Statx(unix.AT_FDCWD, path, 0, unix.STATX_INO|unix.STATX_BTIME, &dir); err != nil { // a URL, or a kernel without statx
		return hostpath.Real(filepath.Join("/", path))
	}
	return fmt.Sprint(hostpath.Real(path), dir.Ino, dir.Btime.Sec, dir.Btime.Nsec)
}

// approver returns a value for image.Options.OnResolved. l may be nil.
func (p Opener) approver(ctx context.Context, l *launch.Launch) func(origin.Image) error {
	job := launch.Current().Job
	if l != nil {
		job = l.Job
	}
	return func(img origin.Image) error { return p.Approve(ctx, job, sitepolicy.About(img, uint32(os.Geteuid()))) }
}

// approvedFromTasks applies the policy to an image that another node may have resolved. On the agents' routes, the agents do that.
func (s *start) approvedFromTasks(ctx context.Context, way route) (*image.Image, func(), error) {
	img, leave, err := s.fromTasks(ctx, way)
	if err != nil || s.options.OnResolved == nil {
		return img, leave, err
	}
	if err := s.options.OnResolved(img.Resolved); err != nil {
		_ = img.Close()
		leave()
		return nil, nil, err
	}
	return img, leave, nil
}

// Resolve returns what a name means now. An empty platform is this node's.
func (p Opener) Resolve(ctx context.Context, name, platform string) (origin.Image, error) {
	repo, err := p.Repository(name)
	if err != nil {
		return origin.Image{}, err
	}
	st, err := p.Config.OpenStore()
	if err != nil {
		return repo.Resolve(ctx, platform)
	}
	defer st.Close()
	ref := repo.Reference()
	return image.Resolve(ctx, image.Options{
		Repo: p.PreferCached(repo), Store: st, Platform: platform, Contact: outage.ContactOf(st, ref),
		LastDigest: p.tagOf(st, ref, platform).Version().Digest,
	})
}
