package controller

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

const (
	resumeTimeout  = 15 * time.Minute // for booting nodes to get their addresses
	resumeInterval = 2 * time.Second
	resumeGrace    = 5 * time.Second // PrologSlurmctld runs concurrently

	watchInterval = time.Minute
	watchHorizon  = 15 * time.Minute // later plans change too often
	watchMaxJobs  = 32
)

// SlurmResume announces the jobs that nodes are booting for again, until all their nodes have addresses. Cloud nodes
// had none when PrologSlurmctld ran.
func (r *Hooks) SlurmResume(ctx context.Context) error {
	b, err := os.ReadFile(r.Getenv("SLURM_RESUME_FILE"))
	if err != nil {
		return fmt.Errorf("%w: call this from Slurm's ResumeProgram, which has SLURM_RESUME_FILE", err)
	}
	left, err := slurm.Resumed(b)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, resumeTimeout)
	defer cancel()
	began := time.Now()
	for {
		var last error
		left = slices.DeleteFunc(left, func(j jobhooks.Job) bool {
			if json.Unmarshal(hook.ReadOr(r.records.Path(j.Stage())+job.AnnouncedSuffix), &j) != nil { // no image, or it has ended
				return time.Since(began) > resumeGrace
			}
			if err := r.announce(ctx, j); err != nil {
				last = err
				return false
			}
			return true
		})
		if len(left) == 0 {
			return nil
		}
		select {
		case <-time.After(resumeInterval):
		case <-ctx.Done():
			return last
		}
	}
}

// SlurmWatch polls the queue until ctx ends, and announces the jobs that Slurm plans to start soon to their nodes.
func (r *Hooks) SlurmWatch(ctx context.Context) error {
	announced := map[string]jobhooks.Job{}
	for {
		if err := r.pollQueue(ctx, announced); err != nil && ctx.Err() == nil {
			r.Logf("%v", err)
		}
		select {
		case <-time.After(watchInterval):
		case <-ctx.Done():
			return nil
		}
	}
}

// pollQueue brings announced, which holds jobs by ID, up to date with Slurm's plan.
func (r *Hooks) pollQueue(ctx context.Context, announced map[string]jobhooks.Job) error {
	conf, mark := r.slurm.Settings(), rand.Text()
	out, err := r.slurm.Command(ctx, slurm.Queue(mark)...)
	if err != nil {
		return err
	}
	saved := func(id string) []byte { return hook.ReadOr(slurm.SavedEnvironment(conf, id)) }
	next := slurm.Planned(mark, out, time.Now().Add(watchHorizon), saved, job.ParsesAsReference)
	planned := map[string]bool{}
	for _, j := range next[:min(len(next), watchMaxJobs)] {
		if j.Image, err = job.ResolveImage(j.Image, "/"); err != nil || job.IsImageFile(j.Image) {
			continue
		}
		planned[j.ID] = true
		j.Pull = control.PullAlways // the queue does not show the job's policy, and the current version satisfies any
		before, known := announced[j.ID]
		if known && before.Image == j.Image && slices.Equal(before.Hosts, j.Hosts) {
			continue
		}
		if known {
			r.withdraw(ctx, j)
		}
		if err := r.announce(ctx, j); err != nil {
			r.Logf("%v", err)
			continue
		}
		announced[j.ID] = j
	}
	for id, j := range announced {
		if planned[id] {
			continue
		}
		delete(announced, id)
		// EpilogSlurmctld withdraws a job that has started.
		shown, _ := r.slurm.Command(ctx, "scontrol", "show", "job", id)
		if _, shown = slurm.Select(id, shown); !slurm.Goes(shown) || strings.Contains(shown, "JobState=PENDING") {
			r.withdraw(ctx, j)
		}
	}
	return nil
}

func (r *Hooks) announce(ctx context.Context, j jobhooks.Job) error {
	if err := r.notify(ctx, notice{jobPlanned, j, job.AgentTimeout}); err != nil {
		return fmt.Errorf("job %s: its nodes were not notified: %w", j.ID, err)
	}
	r.Logf("job %s: prefetching image %s on %s", j.ID, j.Image, strings.Join(j.Hosts, ","))
	return nil
}

func (r *Hooks) withdraw(ctx context.Context, j jobhooks.Job) {
	if err := r.notify(ctx, notice{jobWithdrawn, j, job.AgentTimeout}); err != nil {
		r.Logf("job %s: %v", j.ID, err)
	}
}
