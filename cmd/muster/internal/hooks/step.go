package hooks

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/lazyfs"
)

// A step is what a scheduler's plug-in asks a root for, on this node and as the user.
type step struct {
	jobhooks.Job          // whose step it is; image, readiness and hosts are the step's own
	Binds        string   // what the user binds: SRC[:DST[:ro]], with commas between
	Shown        []string // paths of the host that are in the root where the host has them
	Env          []string // for the tasks, over what the image says
	Release      bool     // no epilog will come: what the step has staged ends with it
}

// enterStep makes the root of one step on one node, as the user, and holds it while the plug-in opens its namespaces. It talks to the
// plug-in in lines:
//
//	say TEXT        for the user's eyes
//	env NAME=VALUE  for the tasks
//	stay TEXT       standard input has to stay open until the step ends
//	pid N           the namespaces of this process are the root; last line when all is well
//	host TEXT       last line when there is nothing to enter, and the step stays on the host
//	fail TEXT       last line otherwise
//
// It ends when the plug-in closes its standard input. wrong is why there is no such step, if there is none.
func (r *Runner) enterStep(ctx context.Context, s step, wrong error) error {
	ctx, cancel := context.WithTimeout(ctx, r.StepTimeout)
	defer cancel()
	talk := r.tellPlugin
	if s.Release {
		defer r.releaseJob(context.WithoutCancel(ctx), s.Job)
	}
	tree, err := "", wrong
	if err == nil {
		tree, err = r.stepTree(ctx, s, func(text string) { talk("say", jobhooks.Printable(text, 300)) })
	}
	if err != nil {
		talk("fail", jobhooks.Printable(err.Error(), 900))
		return ErrReported
	}
	env := stepEnv(tree)
	binds, more, err := r.Entry(env)
	if err != nil {
		talk("fail", jobhooks.Printable(err.Error(), 900))
		return ErrReported
	}
	o, err := r.stepRoot(tree, binds)
	if err == nil {
		err = o.Show(s.Shown, s.Binds)
	}
	var h *runtime.Holding
	if err == nil {
		h, err = runtime.Hold(ctx, o)
	}
	if err != nil {
		talk("fail", jobhooks.Printable(err.Error(), 900))
		return ErrReported
	}
	defer h.Close()
	if s.Release {
		talk("stay", "to release the image")
	}
	if err := h.Tell(r.Out, slices.Concat(env, more, s.Env)); err != nil {
		return err
	}
	_, _ = io.Copy(io.Discard, os.Stdin)
	return nil
}

// tellPlugin says one line to a plug-in.
func (r *Runner) tellPlugin(kind, text string) {
	fmt.Fprintf(r.Out, "%s %s\n", kind, strings.NewReplacer("\n", " ", "\x00", "").Replace(text))
}

// agentRestartTimeout is how long an agent may be away that is upgraded, or was killed and is started again.
const agentRestartTimeout = 10 * time.Second

// stepTree is where the step's image is mounted: by the job's prolog, or now, when the prolog has left it on its way or the step has an image
// of its own.
func (r *Runner) stepTree(ctx context.Context, s step, say func(string)) (string, error) {
	n, err := readRecord(r.recordPath(s.Stage()) + userSuffix)
	if err != nil {
		return "", fmt.Errorf("image %s: what the prolog has left cannot be read: %w", s.Image, err)
	}
	if n.Image == s.Image && n.Error != "" {
		return "", errors.New(strings.TrimPrefix(n.Error, "muster: "))
	}
	if n.Image == s.Image && n.Rootfs != "" {
		if _, err := lazyfs.Mounted(n.Rootfs); err != nil {
			return "", fmt.Errorf("image %s: its mount %s on node %s is gone: %w", s.Image, n.Rootfs, s.Here, err)
		}
		return n.Rootfs, nil
	}
	ref, err := origin.ParseReference(s.Image)
	if err != nil {
		return "", err
	}
	secret, err := r.Credentials(ctx, ref)
	if err != nil {
		say(fmt.Sprintf("image %s: going on without a login: %v", s.Image, err))
	}
	said, back := time.Now(), time.Now().Add(min(agentRestartTimeout, r.StepTimeout/2))
	stage := func() jobhooks.Outcome {
		return r.stageJob(ctx, s.Job, secret, r.StepTimeout, func(h control.HostState) {
			if time.Since(said) > 5*time.Second && s.Speaks() {
				said = time.Now()
				say(fmt.Sprintf("image %s: %s, %d of %d MB", s.Image, h.Phase, h.Present/1e6, h.Total/1e6))
			}
		})
	}
	o := stage()
	for o.Code == exitNoAgent && time.Now().Before(back) {
		time.Sleep(agentRestartTimeout / 20)
		o = stage()
	}
	if o.Code != 0 {
		return "", errors.New(strings.TrimPrefix(jobhooks.Message(s.Job, o), "muster: "))
	}
	if o.Mount == "" {
		return "", fmt.Errorf("image %s: not mounted on node %s after %v", s.Image, s.Here, o.Took.Round(time.Second))
	}
	return o.Mount, nil
}
