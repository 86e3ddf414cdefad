package hooks

import (
	"context"
	"errors"
	"os"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// What runs on Slurm's controller. It may have no agent, and its agent no way to a registry: then a job's nodes begin with their own prologs. Slurm
// holds the job's nodes meanwhile, so nobody waits for anything but a word to them.

const (
	// announceTimeout is how long a job is kept for telling its nodes; the agent goes on with it.
	announceTimeout = time.Second
	// arrayTimeout is the same for a job of an array. Only here is known that it is one: nodes that begin before they are told ask for themselves what its tag
	// means, and may hear something else than the array's other jobs.
	arrayTimeout = 15 * time.Second
)

func (r *Runner) SlurmPrologCtld(ctx context.Context) error {
	j, err := slurm.Prolog(r.getenv, parsesAsReference)
	if errors.Is(err, jobhooks.ErrImage) {
		message := jobhooks.Message(j, jobhooks.Outcome{Text: err.Error()})
		r.logf("job %s: %s", j.ID, message)
		return r.applyVerdict(ctx, j, jobhooks.Hold, message)
	}
	if err != nil {
		return nil
	}
	q := announcement(j)
	if err := r.saveAnnouncement(q); err != nil {
		r.logf("job %s: nodes that boot for it will not be told: %v", j.ID, err)
	}
	r.askController(ctx, j, func(ctx context.Context, c *control.Client) error {
		_, err := c.Stage(ctx, q, nil)
		return err
	})
	return nil
}

func (r *Runner) SlurmEpilogCtld(ctx context.Context) error {
	j, err := slurm.Prolog(r.getenv, parsesAsReference)
	if err != nil {
		return nil
	}
	_ = os.Remove(r.recordPath(j.Stage()) + announcedSuffix)
	r.askController(ctx, j, func(ctx context.Context, c *control.Client) error {
		_, err := c.Unstage(ctx, control.UnstageRequest{Job: j.Stage(), Announced: true, Over: true})
		return err
	})
	return nil
}

// askController asks the controller's agent, if it has one.
func (r *Runner) askController(ctx context.Context, j jobhooks.Job, ask func(context.Context, *control.Client) error) {
	if _, err := os.Stat(r.AgentSocket); err != nil {
		return
	}
	bound := announceTimeout
	if j.Array != "" {
		bound = arrayTimeout
	}
	if err := r.callAgent(ctx, bound, ask); err != nil {
		r.logf("job %s: its nodes are not told: %v", j.ID, err)
	}
}
