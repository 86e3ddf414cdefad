package prolog

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"os"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/account"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/queue"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
)

// FluxProlog mounts the job's image, or fails the job. It returns an error, for which Flux drains the node, only if the
// node cannot mount any image.
func (r *Hooks) FluxProlog(ctx context.Context) error {
	j, err := flux.Hook(os.Getenv)
	if err != nil {
		r.Logf("%v", err)
		return nil
	}
	// Without a record the epilog would release nothing, so in a user's own instance the job shells do the work.
	if os.MkdirAll(r.Hooks.Jobs, 0o711) != nil || unix.Access(r.Hooks.Jobs, unix.W_OK) != nil {
		return nil
	}
	var spec flux.Spec
	if err := queue.AskFlux(ctx, &spec, "job", "info", j.ID, "jobspec"); err != nil {
		r.Logf("job %s: %v: leaving the image to its shell", j.ID, err)
		return nil
	}
	s := job.Request{Job: j, Dir: cmp.Or(spec.Attributes.System.Cwd, "/")}
	_, invalid := s.ConfigureFlux(&spec, nil)
	if errors.Is(invalid, jobhooks.ErrNoImage) || invalid == nil && s.Image == "" || job.MayInheritImage(&spec) {
		if spec.Instance() {
			r.expectSteps(j)
		}
		return nil
	}
	var res flux.Resources
	var rank int
	err = errors.Join(queue.AskFlux(ctx, &res, "job", "info", j.ID, "R"), queue.AskFlux(ctx, &rank, "getattr", "rank"))
	if err == nil {
		err = flux.Place(&s.Job, res, rank)
	}
	if err != nil { // the agent knows this node, and the job's shells know the others
		r.Logf("job %s: %v", j.ID, err)
	}
	who, _ := account.Of(ctx, j.UID)
	s.User, s.GID = who.Name, who.GID
	p := prolog{Job: s.Job, invalid: invalid, deadline: r.Hooks.Deadline, limit: r.Hooks.Deadline}
	var mounts sync.WaitGroup
	if invalid == nil {
		mounts.Go(func() { r.stageMounts(ctx, p, s.Options.Mounts) })
	}
	v, o := r.mountFor(ctx, p)
	mounts.Wait()
	if v == jobhooks.Hold && lacksCredentials(o) && r.shellsMayBeAuthorized(ctx, s.Job) {
		return nil
	}
	return queue.TellFlux(ctx, r.Call, s.Job, v, jobhooks.Message(s.Job, o))
}

// expectSteps writes the job record for a Flux instance that has no image. The record tells nested jobs that an epilog will release
// their images and named containers. Unlike Slurm steps, nested jobs run no privileged code that could write the record.
func (r *Hooks) expectSteps(j jobhooks.Job) {
	if err := r.records.Write(j, job.Record{Job: j.Stage(), UID: j.UID}); err != nil {
		r.Logf("job %s: %v", j.ID, err)
	}
}

// shellsMayBeAuthorized reports whether the job's environment, in which its shells try again, yields other credentials
// than the prolog had. Only the jobspec as submitted has that environment.
func (r *Hooks) shellsMayBeAuthorized(ctx context.Context, j jobhooks.Job) bool {
	var spec flux.Spec
	if r.lookup.MayDiffer(ctx, j) || queue.AskFlux(ctx, &spec, "job", "info", "--original", j.ID, "jobspec") != nil {
		return true
	}
	return !maps.Equal(r.lookup.Credentials(ctx, j, spec.Environ()), r.lookup.Credentials(ctx, j, nil))
}

// FluxEpilog releases the job's images. It never fails: housekeeping or the agent cleans up what it leaves.
func (r *Hooks) FluxEpilog(ctx context.Context) error {
	j, err := flux.Hook(os.Getenv)
	if err != nil {
		r.Logf("%v", err)
		return nil
	}
	job.Release(ctx, r.Call, j)
	return nil
}

// FluxHousekeeping releases what an epilog has left, and trims the cache. It never fails.
func (r *Hooks) FluxHousekeeping(ctx context.Context) error {
	j, err := flux.Hook(os.Getenv)
	if err != nil {
		r.Logf("%v", err)
		return nil
	}
	// Release the job even if it has no record. Its shell may have been killed, or a peer may have requested its image on this node.
	job.Release(ctx, r.Call, j)
	if os.Geteuid() != 0 { // a Flux of a user's own, on a node whose store is root's
		return nil
	}
	st, err := r.OpenStore()
	if err == nil {
		defer st.Close()
		_, err = st.GC(store.GCOptions{})
	}
	if err != nil {
		r.Logf("job %s: %v", j.ID, err)
	}
	return nil
}
