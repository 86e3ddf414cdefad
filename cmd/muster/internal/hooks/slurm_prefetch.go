package hooks

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// What has nodes begin with an image before their job does: both run on the controller and announce the job there, as its PrologSlurmctld does.

const (
	resumeFor   = 15 * time.Minute // nodes have a name and an address by then
	resumeEvery = 2 * time.Second
	resumeGrace = 5 * time.Second // PrologSlurmctld runs at the same time

	watchEvery = time.Minute
	watchAhead = 15 * time.Minute // later plans change too often
	watchMost  = 32               // jobs at once
)

// announcedSuffix is what PrologSlurmctld leaves for SlurmResume beside the notes of jobs: the order that it has announced.
const announcedSuffix = ".coming"

func announcement(j jobhooks.Job) control.StageRequest {
	return control.StageRequest{
		Job: j.Stage(), Image: j.Image, Hosts: j.Hosts, Ready: j.Ready, UID: int64(j.UID), GID: int64(j.GID), Array: j.Array, Announce: true,
	}
}

// saveAnnouncement leaves an order for SlurmResume.
func (r *Runner) saveAnnouncement(q control.StageRequest) error {
	b, err := json.Marshal(q)
	if err == nil {
		err = os.MkdirAll(r.JobsDir, 0o711)
	}
	if err == nil {
		err = os.WriteFile(r.recordPath(q.Job)+announcedSuffix, b, 0o600)
	}
	return err
}

// SlurmResume announces the jobs that nodes are being started for once more, until all their nodes have addresses: when PrologSlurmctld ran, those in
// a cloud had none.
func (r *Runner) SlurmResume(ctx context.Context) error {
	b, err := os.ReadFile(os.Getenv("SLURM_RESUME_FILE"))
	if err != nil {
		return fmt.Errorf("%w: SLURM_RESUME_FILE names what Slurm gives its ResumeProgram: call this from there", err)
	}
	left, err := slurm.Resumed(b)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, resumeFor)
	defer cancel()
	began := time.Now()
	for {
		var last error
		left = slices.DeleteFunc(left, func(j jobhooks.Job) bool {
			b, err := os.ReadFile(r.recordPath(j.Stage()) + announcedSuffix)
			var q control.StageRequest
			if err != nil || json.Unmarshal(b, &q) != nil { // it has no image, or is over
				return time.Since(began) > resumeGrace
			}
			if err := r.announce(ctx, q); err != nil {
				last = fmt.Errorf("job %s: its nodes are not told: %w", j.ID, err)
				return false
			}
			r.logf("job %s: nodes that boot for it are told of image %s", j.ID, q.Image)
			return true
		})
		if len(left) == 0 {
			return nil
		}
		select {
		case <-time.After(resumeEvery):
		case <-ctx.Done():
			return last
		}
	}
}

// SlurmWatch looks at the queue once a minute, for as long as it runs, and tells nodes of the jobs that Slurm means to start on them next.
func (r *Runner) SlurmWatch(ctx context.Context) error {
	told := map[string]jobhooks.Job{}
	for {
		if err := r.watchQueue(ctx, told); err != nil && ctx.Err() == nil {
			r.logf("%v", err)
		}
		select {
		case <-time.After(watchEvery):
		case <-ctx.Done():
			return nil
		}
	}
}

// watchQueue is one look. told are the jobs that nodes know of, by ID.
func (r *Runner) watchQueue(ctx context.Context, told map[string]jobhooks.Job) error {
	conf, mark := r.slurmSettings(), rand.Text()
	out, err := r.slurmCommand(ctx, slurm.Queue(mark)...)
	if err != nil {
		return err
	}
	saved := func(id string) []byte { return readOr(slurm.SavedEnvironment(conf, id)) }
	next := slurm.Planned(mark, out, time.Now().Add(watchAhead), saved, parsesAsReference)
	planned := map[string]bool{}
	for _, j := range next[:min(len(next), watchMost)] {
		planned[j.ID] = true
		before, known := told[j.ID]
		if known && before.Image == j.Image && slices.Equal(before.Hosts, j.Hosts) {
			continue
		}
		if known {
			r.withdraw(ctx, j)
		}
		if err := r.announce(ctx, announcement(j)); err != nil {
			r.logf("job %s: its nodes are not told: %v", j.ID, err)
			continue
		}
		told[j.ID] = j
		r.logf("job %s: %s are told of image %s", j.ID, strings.Join(j.Hosts, ","), j.Image)
	}
	for id, j := range told {
		if planned[id] {
			continue
		}
		delete(told, id)
		// One that has begun is PrologSlurmctld's, and EpilogSlurmctld ends it.
		if shown, err := r.slurmCommand(ctx, "scontrol", "show", "job", id); err != nil || !strings.Contains(shown, "JobState=RUNNING") && !strings.Contains(shown, "JobState=CONFIGURING") {
			r.withdraw(ctx, j)
		}
	}
	return nil
}

func (r *Runner) withdraw(ctx context.Context, j jobhooks.Job) {
	if err := r.callAgent(ctx, agentTimeout, func(ctx context.Context, c *control.Client) error {
		_, err := c.Unstage(ctx, control.UnstageRequest{Job: j.Stage(), Announced: true})
		return err
	}); err != nil {
		r.logf("job %s: %v", j.ID, err)
	}
}

// callAgent asks this host's agent something short. What takes it longer it goes on with.
func (r *Runner) callAgent(ctx context.Context, bound time.Duration, ask func(context.Context, *control.Client) error) error {
	ctx, cancel := context.WithTimeout(ctx, bound)
	defer cancel()
	c, err := r.agentClient()
	if err != nil {
		return err
	}
	defer c.Close()
	if err := ask(ctx, c); ctx.Err() == nil && !errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	return nil
}

// announce has the agent tell a job's nodes of it.
func (r *Runner) announce(ctx context.Context, q control.StageRequest) error {
	return r.callAgent(ctx, agentTimeout, func(ctx context.Context, c *control.Client) error { _, err := c.Stage(ctx, q, nil); return err })
}
