package agent

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// Stage starts a request on its nodes and reports their progress until each is ready or has failed. Staging continues if
// the client disconnects.
func (a *Agent) Stage(ctx context.Context, c control.Caller, q control.StageRequest, tell func(control.StageEvent) error) error {
	return a.swarm.Stage(ctx, c, q, tell)
}

// Unstage ends a job here and on its other nodes: it unmounts and stops fetching. Cached data stays.
func (a *Agent) Unstage(ctx context.Context, c control.Caller, q control.UnstageRequest) (control.UnstageReply, error) {
	return a.swarm.Unstage(ctx, c, q)
}

// Lease implements control.Lessor.
func (a *Agent) Lease(ctx context.Context, c control.Caller, q control.StageRequest, send func(control.LeaseEvent) error) error {
	return a.swarm.Lease(ctx, c, q, send)
}

// Tasks is called by the hooks when a job's tasks start and end on this node.
func (a *Agent) Tasks(_ context.Context, c control.Caller, q control.TasksRequest) error {
	if q.Requeued { // a step's hook runs as the job's user
		a.monitor.CountRequeue()
		return nil
	}
	if !a.swarm.MayActForOthers(c) {
		return fmt.Errorf("%w: only root can report tasks", control.ErrRefused)
	}
	if q.Prolog > 0 {
		for _, j := range a.swarm.JobsOf(q.Job, -1) {
			j.Progress.Event(control.PartProlog, q.Prolog) // saved at the first read, or when the job ends
		}
	}
	a.swarm.Tasks.Set(q.Job, q.Running)
	a.swarm.Go(a.mounts.EndLost)
	return nil
}

// Status describes the agent and the caller's jobs, or all jobs for root.
func (a *Agent) Status(ctx context.Context, c control.Caller, q control.StatusRequest) (control.Status, error) {
	if q.Cluster && !a.swarm.MayActForOthers(c) { // it makes a request to every node
		return control.Status{}, fmt.Errorf("%w: only root and agent.admins may list the cluster", control.ErrRefused)
	}
	node := a.monitor.Local()
	s := control.Status{
		Host: a.o.Name, Version: a.o.Version, Up: time.Since(a.began), Draining: a.swarm.Draining(),
		Peers: []control.Peer{}, Jobs: []control.JobStatus{},
		Store: node.Store, Node: &node,
	}
	if q.Cluster {
		s.Nodes = a.monitor.Cluster(ctx, strings.Fields(q.Nodes), strings.Fields(q.Expected)...)
	}
	if q.Check != nil {
		var err error
		if s.Check, err = a.check(ctx, c, *q.Check); err != nil {
			return control.Status{}, err
		}
	}
	if q.Clocks {
		s.Clocks = a.swarm.History.Skew(ctx)
	}
	for _, m := range a.swarm.Node.Members() {
		s.Peers = append(s.Peers, control.Peer{Host: m.Name, Address: m.Addr, State: "alive"})
	}
	running := a.swarm.Jobs()
	jobs, withdrawn := a.containerd.Status(running)
	if a.swarm.MayActForOthers(c) {
		s.Withdrawn = withdrawn
	}
	for _, j := range running {
		jobs = append(jobs, j.Status())
	}
	for _, js := range jobs {
		if !a.swarm.MayActForOthers(c) && js.UID != int64(c.UID) || q.Job != "" && js.Job != q.Job {
			continue
		}
		s.Jobs, s.Bytes, s.Sent = append(s.Jobs, js), s.Bytes.Add(js.State.Bytes), s.Sent+js.State.Sent
	}
	slices.SortFunc(s.Jobs, func(x, y control.JobStatus) int { return x.Began.Compare(y.Began) })
	return s, nil
}

// Remove removes images from the caches of many nodes.
func (a *Agent) Remove(ctx context.Context, c control.Caller, q control.RemoveRequest) ([]control.Removal, error) {
	return a.swarm.Remove(ctx, c, q.Images, a.monitor.Hosts(q.Nodes, q.Expected))
}

// Records sends the history records of a job's nodes, with times by this node's clock.
func (a *Agent) Records(ctx context.Context, c control.Caller, q control.RecordsRequest, tell func(control.RecordsEvent) error) error {
	return a.swarm.History.Collect(ctx, a.swarm.Scope(c), q, tell)
}

// Read serves a mount's cache miss, or takes its report of corrupt data.
func (a *Agent) Read(ctx context.Context, c control.Caller, q control.ReadRequest, send func([]byte) error) error {
	j := a.mounts.JobOf(q.Job, q.Blob.Digest)
	if j == nil {
		return control.Errorf(control.CodeNotFound, "job %s: no such job on node %s", q.Job, a.o.Name)
	}
	return j.Read(ctx, c, q, send)
}

// Squashfs also mounts an image of the caller's job as a single file, until the job ends.
func (a *Agent) Squashfs(ctx context.Context, c control.Caller, q control.SquashfsRequest) (control.SquashfsReply, error) {
	return a.mounts.Squashfs(ctx, c, q)
}

// ReadWait adds to the time that reads in a job's mount have waited for data.
func (a *Agent) ReadWait(_ context.Context, c control.Caller, q control.ReadWaitRequest) error {
	if j := a.mounts.JobOf(q.Job, ""); j != nil {
		q.Job = j.ID
	}
	return a.swarm.ReadWait(c, q)
}

// OwnWait records the wait of a command that stages nothing.
func (a *Agent) OwnWait(ctx context.Context, c control.Caller, q control.OwnWaitRequest) error {
	return a.swarm.OwnWait(ctx, c, q)
}

// FirstRead records when a program first read from a job's mount.
func (a *Agent) FirstRead(_ context.Context, c control.Caller, q control.FirstReadRequest) error {
	return a.swarm.FirstRead(c, q)
}
