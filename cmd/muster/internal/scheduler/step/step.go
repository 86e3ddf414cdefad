// Package step builds the namespaces of a step's container, which its tasks join. It runs as the job's user.
package step

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/queue"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/jobhooks"
)

// A step is a plug-in's request for a container on this node.
type step struct {
	job.Request
	PrivateDirs []string // of which the job has its own, which the agent and this process may not see
	Env         []string // for the tasks; overrides the image's
	Reread      bool     // use the image file as it is now, even if the prolog staged it
	Release     bool     // no epilog will run, so the step releases what it staged
	IsScript    bool     // the container is for a Slurm job's batch script, which has therefore not started
	JobNodes    int      // of which the step may have fewer; 0: unknown
	Number      string   // within the job, if that can have other steps
	Instance    string   // the nested Flux instance that runs the step
	NameScope   string   // the nested Flux instance to which the step's container name belongs
	FluxID      string   // the step's job ID in its own Flux instance; empty if Slurm started the step

	staged       bool   // the step has asked the agent for an image or a directory, and may have waited for it
	listed       bool   // directories were staged under listingRevision
	forShared    bool   // a shared directory is being staged, and not an image
	over         bool   // the agent has refused an image because the job has ended
	rootRevision string // under which the container's image is staged

	waitingSince time.Time // for the image that is staged next; that may be since the prolog

	record jobRecord
}

// Hooks are those that the schedulers' plug-ins call.
type Hooks struct {
	*hook.Call
	records job.Records
	stager  job.Stager
	slurm   queue.Slurm
	plugin  plugin
}

// New returns the hooks for one call.
func New(c *hook.Call) *Hooks {
	return &Hooks{Call: c, records: job.RecordsOf(c), stager: job.StagerOf(c), slurm: queue.Slurm{Call: c}, plugin: plugin{c.Out}}
}

// privateDir returns the one of the job's private directories that contains path, or "".
func (s *step) privateDir(path string) string {
	for _, dir := range s.PrivateDirs {
		dir = filepath.Clean(dir)
		if hostpath.Contains(dir, filepath.Clean(path)) {
			return dir
		}
	}
	return ""
}

// enterStep creates a step's container, as the user, and holds it until the plug-in closes standard input. If invalid
// is not nil, it only reports that error. It answers the plug-in (jobhooks/enter/enter.h) in lines:
//
//	say TEXT        a message for the user
//	unset NAME      remove a variable from the tasks' environment
//	copy NAME=FROM  in each task, set a variable to the value of another
//	env NAME=VALUE  set a variable
//	escaped N=V     the same, with \n for a newline and \\ for a backslash
//	cwd PATH        the tasks' working directory, if not the job's
//	uses PATH       one of the user's mounts has this source or target
//	fakeroot        the user is mapped to root
//	save ADDRESS    each task reports to this socket when it ends
//	save-in DIR     and sends this directory of the container, for the file
//	stay            keep standard input open until the step ends
//	watch           send a byte when the last task has ended, and wait until that socket is closed
//	cancelled       the "fail" that follows also stops a step that could run on the host
//	released        the job has ended, and needs no epilog on this node
//
// The last line is one of:
//
//	pid N           join the namespaces of this process
//	host TEXT       run on the host
//	fail TEXT       do not run
func (r *Hooks) enterStep(ctx context.Context, s step, invalid error) error {
	defer r.releaseStep(ctx, &s)
	err := invalid
	if err == nil {
		err = r.holdContainer(ctx, &s)
	}
	if s.over && s.Scheduler == "slurm" {
		r.releaseEndedJob(ctx, s.Job)
	}
	if err != nil {
		r.plugin.tell("fail", jobhooks.Printable(err.Error(), 900))
		return ErrReported
	}
	return nil
}

// releaseStep releases what only this step has used. If no epilog will follow, it releases the whole job.
func (r *Hooks) releaseStep(ctx context.Context, s *step) {
	r.releaseListings(ctx, s)
	if s.Release || s.record.isGone() {
		job.Release(context.WithoutCancel(ctx), r.Call, s.Job)
	}
}

func (r *Hooks) holdContainer(ctx context.Context, s *step) error {
	ctx, cancel := context.WithTimeout(ctx, r.Hooks.Patience)
	defer cancel()
	ctx, prepared := r.untilAbandoned(ctx, s)
	defer prepared()
	s.EnsureHome(ctx)
	var named namedContainer
	defer named.Close()
	tree, err := r.rootTree(ctx, s, &named)
	if err != nil {
		return err
	}
	var saver *saver
	if s.Options.Save != "" {
		image, err := r.imageToSave(ctx, s, tree)
		if err != nil {
			return fmt.Errorf("cannot save the container as %s: %w", s.Options.Save, err)
		}
		tree = image.tree
		saver, err = startSaver(s, image, &named, job.ContainersDir(r.Call, s.Job))
		if err != nil {
			return fmt.Errorf("cannot save the container as %s: %w", s.Options.Save, err)
		}
		defer saver.Close()
		r.warnOfSharedPath(s, saver.path)
		signal.Notify(make(chan os.Signal, 1)) // those sent to the step are meant for its tasks
		r.plugin.tell("save", saver.name)
		if saver.inContainer {
			r.plugin.tell("save-in", filepath.Dir(saver.path))
		}
	}
	var images []runtime.Bind
	for _, m := range s.Options.Mounts {
		source, err := r.mountedImage(ctx, s, m.Image)
		if err != nil {
			return err
		}
		images = append(images, runtime.Bind{Source: source, Target: m.Target, ReadOnly: true})
	}
	s.Shared = r.sharedDirs(s)
	covers := r.stageShared(ctx, s, s.Shared.Unserved())
	if !r.mayStart(ctx, s) {
		return errAbandoned
	}
	spec, err := job.DescribeContainer(r.Call, &s.Request, tree, named.layer, images)
	if err != nil {
		return err
	}
	h, err := r.holdCovered(ctx, spec.ResolveRoot(), covers)
	if errors.Is(err, runtime.ErrLayer) {
		return fmt.Errorf("container %q: %w; that needs Linux 5.11, and hooks.containers (%s) on a local file system",
			s.Options.Name, err, r.Hooks.Containers)
	}
	if err != nil {
		return err
	}
	defer h.Close()
	if saver != nil {
		saver.holder.Store(int64(h.Pid))
	}
	if h.Limit() != runtime.NoLimit && (s.Options.RemapRoot || s.Options.Save != "") { // it is meant to change the image
		r.plugin.say("on node %s, %s", s.Here, h.Limit())
	}
	if spec.Startup != nil {
		stop, err := r.runStartup(ctx, s, &spec, h.Pid)
		if err != nil {
			return err
		}
		defer stop()
		if !r.mayStart(ctx, s) { // the entrypoint may have taken long
			return errAbandoned
		}
	}
	if h.MustStay() || s.Release || s.Options.Name != "" || s.Options.Save != "" || s.Options.Entrypoint {
		r.plugin.tell("stay", "")
	}
	if s.listed {
		r.plugin.tell("watch", "")
	}
	prepared()
	r.plugin.tellTaskSetup(spec)
	if err := h.Tell(r.Out, slices.Concat(spec.Command.Env, s.Env)); err != nil {
		return err
	}
	if s.listed {
		// Slurm kills this process soon after the tasks have ended. Before that, the container must close and release its listings.
		_, _ = os.Stdin.Read(make([]byte, 1))
		return nil
	}
	_, _ = io.Copy(io.Discard, os.Stdin)
	return nil
}
