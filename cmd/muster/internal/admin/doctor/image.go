package doctor

import (
	"cmp"
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/service"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
)

const (
	registryTimeout = 5 * time.Second  // of doctor's own attempt
	checkTimeout    = 45 * time.Second // of the agent's, which has limits of its own
)

// registry has the agent resolve an image, with this user's credentials.
func (d *doctor) registry(ctx context.Context, image string) {
	const checkPolicy = "check the reference, and agent.registries on all nodes"
	if err := service.AllowImage(d.Config, image); err != nil {
		d.add(fail, "registry", checkPolicy, "%v", err)
		return
	}
	ref, _ := origin.ParseReference(image) // AllowImage has checked it
	if d.client == nil || ref.IsLocal() {
		d.registryWithoutAgent(ctx, image)
		return
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	var s control.Status
	secret, err := registries.Secret(ctx, d.Config, ref, d.Origin.Credentials)
	if err == nil {
		s, err = d.client.Status(ctx, control.StatusRequest{Check: &control.CheckRequest{Image: image, Secret: secret}})
	}
	switch {
	case errors.Is(err, control.ErrRefused):
		d.add(fail, "registry", checkPolicy, "%v", err)
	case err != nil:
		d.add(fail, "registry", "see 'journalctl -u muster-agent'", "%s: %v", image, err)
	case s.Check == nil:
		result := "answers this command"
		if err := d.resolve(ctx, image); err != nil {
			result = "does not answer this command: " + err.Error()
		}
		d.add(warn, "registry", restartAgent+"; or try 'muster prestage --wait IMAGE'",
			"the agent (muster %s) cannot test registries, and may have another proxy; %s %s", s.Version, image, result)
	default:
		d.registryAttempts(ctx, image, s.Check.Registries)
	}
}

// registryAttempts reports the attempts of this node's agent, or of its seeds.
func (d *doctor) registryAttempts(ctx context.Context, image string, attempts []control.RegistryCheck) {
	if len(attempts) == 0 {
		d.add(fail, "registry", "run doctor on the nodes in cluster.seeds", "%s: this node is not in cluster.seeds, and knows no seed", image)
	}
	level := fail
	works := func(a control.RegistryCheck) bool { return a.Error == nil && !slices.Contains(d.badSeeds, a.Host) }
	if slices.ContainsFunc(attempts, works) {
		level = warn
	}
	for _, a := range attempts {
		switch {
		case works(a):
			d.ok("registry", "%s answers the agent on %s", image, a.Host)
		case a.Error == nil:
			d.add(level, "registry", "see the check of the seeds", "%s answers the seed %s, which cannot send it to this node", image, a.Host)
		case a.Error.Code == control.CodeNoAgent:
			d.add(level, "registry", "run doctor on "+a.Host, "the seed %s has not tried %s: %v", a.Host, image, a.Error)
		case a.Error.Code != control.CodeUnreachable:
			d.add(level, "registry", cmp.Or(d.Remedy(a.Error), "check the reference and the credentials"), "the agent on %s: %v", a.Host, a.Error)
		case a.Host == d.node && d.resolve(ctx, image) == nil:
			d.add(level, "registry", "if this shell has a proxy, set it as origin.proxy in agent.yaml, and reload the agent",
				"the registry answers this command, but not the agent: %v", a.Error)
		default:
			d.add(level, "registry", "set origin.proxy, or list only the nodes that can reach registries in cluster.seeds",
				"the agent on %s: %v", a.Host, a.Error)
		}
	}
}

// registryWithoutAgent resolves an image in this process, under the agent's policy.
func (d *doctor) registryWithoutAgent(ctx context.Context, image string) {
	began := time.Now()
	if err := d.resolve(ctx, image); err != nil {
		d.add(fail, "registry", d.Remedy(err), "%v", err)
		return
	}
	d.ok("registry", "%s answers this command in %.2f s; no agent was asked", image, time.Since(began).Seconds())
}

func (d *doctor) resolve(ctx context.Context, image string) error {
	o := d.Origin
	o.Networks, o.ResolveWait = registries.Networks(d.Config), registryTimeout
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
		submit := append([]string{
			"submit", "--job-name=muster-doctor", "--ntasks=1", "--time-limit=5m", "--cwd=/tmp",
			"-o", "muster.image=" + image, "-o", "muster.bind=" + bind,
		}, args...)
		id, err := in.Run(ctx, submit...)
		// If Flux's require-instance validator has rejected the job, run the probe inside a new Flux instance.
		if err != nil && strings.Contains(err.Error(), "Direct job submission disabled") {
			id, err = in.Run(ctx, slices.Insert(submit, slices.Index(submit, probePath), in.Program(), "start", in.Program(), "run")...)
		}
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
