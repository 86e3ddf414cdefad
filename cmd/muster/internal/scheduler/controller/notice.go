package controller

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strconv"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/account"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/jobhooks"
)

// A notice tells a job's nodes, through the controller's agent, to start or stop fetching its image.
type notice struct {
	Event   string
	Job     jobhooks.Job
	Timeout time.Duration // how long to wait; the agent carries on afterwards
}

const (
	jobPlanned   = "planned"
	jobWithdrawn = "withdrawn" // no longer planned on these nodes
	jobAllocated = "allocated" // like jobPlanned, and saved for SlurmResume
	jobEnded     = "ended"
)

// NoticeCommand marks a request on the hooks' socket whose only argument is a notice.
const NoticeCommand = "notice"

// notify delivers a notice. The control API accepts announcements only from the agent's own user, so SlurmUser sends
// them through the hooks' socket.
func (r *Hooks) notify(ctx context.Context, n notice) error {
	if job.IsImageFile(n.Job.Image) { // nodes open it for the user in their prologs
		return nil
	}
	var socket unix.Stat_t
	if uid := os.Geteuid(); uid == 0 || unix.Stat(r.Agent.Socket, &socket) != nil || int(socket.Uid) == uid {
		return r.deliver(ctx, n, 0)
	}
	b, err := json.Marshal(n)
	if err != nil {
		return err
	}
	return hook.CallServer(hook.Socket(r.Agent.Socket), n.Timeout+job.AgentTimeout, NoticeCommand, string(b))
}

// IsSlurmUser reports whether uid is the account in hooks.slurm-user.
func (r *Hooks) IsSlurmUser(ctx context.Context, uid uint32) bool {
	who, ok := account.Of(ctx, uid)
	return ok && who.Name == r.Hooks.SlurmUser
}

// ServeNotice delivers a notice from SlurmUser, in the agent.
func (r *Hooks) ServeNotice(ctx context.Context, text string, from uint32) error {
	var n notice
	if err := json.Unmarshal([]byte(text), &n); err != nil {
		return err
	}
	if _, err := strconv.ParseUint(n.Job.ID, 10, 32); err != nil || n.Job.Scheduler != "slurm" || job.IsImageFile(n.Job.Image) {
		return fmt.Errorf("invalid notice for job %.40q", n.Job.Stage())
	}
	if err := jobhooks.CheckImage(n.Job.Image, job.ParsesAsReference); err != nil {
		return err
	}
	return r.deliver(ctx, n, from)
}

// deliver passes a notice to the agent. reader may read the job that it saves.
func (r *Hooks) deliver(ctx context.Context, n notice, reader uint32) error {
	j, saved := n.Job, r.records.Path(n.Job.Stage())+job.AnnouncedSuffix
	switch n.Event {
	case jobAllocated:
		b, err := json.Marshal(j)
		if err := errors.Join(err, os.MkdirAll(r.Hooks.Jobs, 0o711), job.WriteFileFor(saved, b, reader)); err != nil {
			r.Logf("job %s: nodes that boot for it will not be notified: %v", j.ID, err)
		}
	case jobEnded:
		_ = os.Remove(saved)
	}
	ctx, cancel := context.WithTimeout(ctx, min(n.Timeout, arrayTimeout))
	defer cancel()
	var err error
	if n.Event == jobPlanned || n.Event == jobAllocated {
		_, err = r.Client.Stage(ctx, control.StageRequest{
			Job: j.Stage(), Image: j.Image, Hosts: j.Hosts, Ready: j.Ready, UID: int64(j.UID), GID: int64(j.GID),
			Array: j.Array, Announce: true, Pull: cmp.Or(j.Pull, r.PullPolicy()),
		}, nil)
	} else {
		_, err = r.Client.Unstage(ctx, control.UnstageRequest{Job: j.Stage(), Announced: true, Over: n.Event == jobEnded})
	}
	if ctx.Err() != nil || errors.Is(err, context.DeadlineExceeded) {
		return nil
	}
	if err != nil && r.Caller != 0 {
		slog.Warn("cannot notify a job's nodes", "job", j.Stage(), "event", n.Event, "cause", err)
	}
	return err
}
