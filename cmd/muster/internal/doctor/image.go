package doctor

import (
	"context"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/daemon"
	"github.com/muster-hpc/muster/cmd/muster/internal/install"
)

const registryTimeout = 5 * time.Second

// registry resolves an image under the agent's policy.
func (d *doctor) registry(ctx context.Context, image string) {
	if d.node != "" && !daemon.IsSeed(d.Config, d.node) {
		d.ok("registry", "%s: not checked, because this node gets images from the nodes in cluster.seeds", image)
		return
	}
	if err := daemon.AllowImage(d.Config, image); err != nil {
		d.add(fail, "registry", "check the reference, and agent.registries on all nodes", "%v", err)
		return
	}
	began := time.Now()
	if err := d.resolve(ctx, image); err != nil {
		d.add(fail, "registry", d.Remedy(err), "%v", err)
		return
	}
	d.ok("registry", "%s answers in %.2f s", image, time.Since(began).Seconds())
}

func (d *doctor) resolve(ctx context.Context, image string) error {
	o := d.Origin
	o.Networks, o.ResolveWait = daemon.RegistryNetworks(d.Config), registryTimeout
	c, err := origin.New(o)
	if err != nil {
		return err
	}
	ref, err := origin.ParseReference(image)
	if err != nil {
		return err
	}
	repo, err := c.Repository(ref)
	if err == nil {
		_, err = repo.Resolve(ctx, "")
	}
	return err
}

// A submitter runs one task in an image with a bind mount, and returns its output. args ends with the command.
type submitter func(ctx context.Context, image, bind string, args []string) (string, error)

// probePath is where the test job mounts muster's static binary. That needs nothing of the image, not even a shell, and
// cannot be executed on the host.
const probePath = "/.muster-doctor"

func (d *doctor) job(ctx context.Context, image string) {
	if d.submit == nil {
		d.add(fail, "job", "put srun or flux on PATH", "no scheduler was found to submit a job to")
		return
	}
	began, out := time.Now(), ""
	exe, err := os.Executable()
	if err == nil {
		out, err = d.submit(ctx, image, exe+":"+probePath+":ro", slices.Concat(d.JobArgs, []string{probePath, "--version"}))
	}
	if err != nil || !strings.Contains(out, "muster version") {
		d.add(fail, "job", "run doctor on the job's node; pass a partition, queue or account after --",
			"no task ran in %s: %v %s", image, err, out)
		return
	}
	d.ok("job", "a task ran in %s after %.1f s", image, time.Since(began).Seconds())
}

func slurmSubmitter(in install.SlurmInstallation) submitter {
	return func(ctx context.Context, image, bind string, args []string) (string, error) {
		return in.Run(ctx, "srun", append([]string{
			"--job-name=muster-doctor", "--ntasks=1", "--time=5", "--chdir=/tmp", "--image=" + image, "--image-bind=" + bind,
		}, args...)...)
	}
}

func fluxSubmitter(in install.FluxInstallation) submitter {
	return func(ctx context.Context, image, bind string, args []string) (string, error) {
		id, err := in.Run(ctx, append([]string{
			"submit", "--job-name=muster-doctor", "--ntasks=1", "--time-limit=5m", "--cwd=/tmp",
			"-o", "muster.image=" + image, "-o", "muster.bind=" + bind,
		}, args...)...)
		if err != nil {
			return "", err
		}
		out, err := in.Run(ctx, "job", "attach", id)
		if err != nil {
			_, _ = in.Run(context.WithoutCancel(ctx), "cancel", id) // it may still be pending
		}
		return out, err
	}
}
