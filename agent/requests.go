package agent

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/history"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// mayActForOthers reports whether a caller may stage, unstage and inspect other users' jobs.
func (a *swarm) mayActForOthers(c control.Caller) bool {
	return c.Root() || slices.Contains(a.o.Admins, c.UID)
}

// scope returns the user whose jobs a caller may see, or -1 for all.
func (a *swarm) scope(c control.Caller) int64 {
	if a.mayActForOthers(c) {
		return -1
	}
	return int64(c.UID)
}

// Status describes the agent and the caller's jobs, or all jobs for root.
func (a *Agent) Status(ctx context.Context, c control.Caller, q control.StatusRequest) (control.Status, error) {
	if q.Cluster && !a.mayActForOthers(c) { // it makes a request to every node
		return control.Status{}, fmt.Errorf("%w: only root and agent.admins may list the cluster", control.ErrRefused)
	}
	node := a.monitor.Local()
	s := control.Status{
		Host: a.o.Name, Version: a.o.Version, Up: time.Since(a.began), Draining: a.draining.Load(),
		Peers: []control.Peer{}, Jobs: []control.JobStatus{},
		Store: node.Store, Node: &node,
	}
	if q.Cluster {
		s.Nodes = a.monitor.Cluster(ctx, strings.Fields(q.Nodes))
	}
	if q.Check != nil {
		var err error
		if s.Check, err = a.check(ctx, c, *q.Check); err != nil {
			return control.Status{}, err
		}
	}
	if q.Clocks {
		s.Clocks = a.history.Skew(ctx)
	}
	for _, m := range a.node.Members() {
		s.Peers = append(s.Peers, control.Peer{Host: m.Name, Address: m.Addr, State: "alive"})
	}
	for _, j := range a.allJobs() {
		r := j.request()
		if !a.mayActForOthers(c) && r.UID != c.UID || q.Job != "" && r.Job != q.Job {
			continue
		}
		state := j.currentState()
		js := control.JobStatus{Job: r.Job, Image: r.Image, UID: int64(r.UID), Hosts: r.Names(), Began: j.progress.Began, State: state}
		js.Digest, js.Plan = j.resolved()
		s.Jobs, s.Bytes, s.Sent = append(s.Jobs, js), s.Bytes.Add(state.Bytes), s.Sent+state.Sent
	}
	slices.SortFunc(s.Jobs, func(x, y control.JobStatus) int { return x.Began.Compare(y.Began) })
	return s, nil
}

// Read serves a mount's cache miss, or takes its report of corrupt data.
func (a *Agent) Read(ctx context.Context, c control.Caller, q control.ReadRequest, send func([]byte) error) error {
	j := a.mountOwner(q.Job, q.Blob.Digest)
	if j == nil {
		return control.Errorf(control.CodeNotFound, "job %s: no such job on node %s", q.Job, a.o.Name)
	}
	if !c.Root() && c.UID != j.request().UID {
		return fmt.Errorf("%w: job %s is another user's", control.ErrRefused, q.Job)
	}
	err := j.resolution.Wait(ctx)
	if err == nil && !c.Root() { // mounts read as root, and were authorized when they were made
		err = j.authorize(ctx)
	}
	if err != nil {
		return err
	}
	if q.Index {
		return j.sendIndex(ctx, q.Blob.Digest, send)
	}
	n, err := j.blobNumber(q.Blob.Digest, q.Range)
	if err != nil {
		return err
	}
	if !c.Root() && !j.mayRead(n) {
		return fmt.Errorf("%w: blob %s is not part of the image", control.ErrRefused, q.Blob.Digest)
	}
	if q.Wrong != "" {
		return j.session.Reject(ctx, n, q.Range, q.Wrong)
	}
	j.noteMiss(q.Blob.Digest, q.Ahead)
	return j.session.Read(ctx, n, q.Range, q.Ahead, send)
}

// blobNumber returns the position in the job's plan of the blob that has a range.
func (j *job) blobNumber(d ztoc.Digest, r ztoc.Range) (int, error) {
	n := j.session.Plan.Number(d)
	if n < 0 || r.Start < 0 || r.End < r.Start || r.End > j.session.Blobs[n].Ref.Size {
		return 0, control.Errorf(control.CodeOther, "blob %s %v is not part of job %s", d, r, j.id)
	}
	return n, nil
}

// mountOwner finds the job behind a mount's request. A reused mount still gives the ID of its first job.
func (a *Agent) mountOwner(id string, d ztoc.Digest) *job {
	for _, j := range a.allJobs() {
		if m, _ := j.mount.Identity(); m.Job == id && j.id != id {
			if p := j.resolution.Plan(); p == nil || p.Number(d) >= 0 { // nil just after a restart
				return j
			}
		}
	}
	return a.job(id)
}

// Squashfs also mounts an image of the caller's job as a single file, until the job ends.
func (a *Agent) Squashfs(ctx context.Context, c control.Caller, q control.SquashfsRequest) (r control.SquashfsReply, err error) {
	ref, err := origin.ParseReference(q.Image)
	if err != nil {
		return r, err
	}
	for _, j := range a.jobsOf(q.Job, int64(c.UID)) {
		s := j.progress.State()
		if j.request().Image != ref.String() || s.Mount == "" {
			continue
		}
		if s.Phase == control.PhaseFailed {
			return r, &control.Error{Text: s.Error, Code: max(s.Code, control.CodeOther)}
		}
		j.session.SelectExact(false) // the kernel reads the file across tar headers, which donors lack
		img, err := j.loadImage(ctx)
		if err = cmp.Or(err, context.Cause(j.ctx)); err == nil {
			r.Path, err = j.mount.Squashfs(ctx, j.mountSpec(img))
		}
		return r, err
	}
	return r, control.Errorf(control.CodeNotFound, "image %s is not mounted on node %s for job %s", ref, a.o.Name, q.Job)
}

// Records sends the history records of a job's nodes, with times by this node's clock.
func (a *Agent) Records(ctx context.Context, c control.Caller, q control.RecordsRequest, tell func(control.RecordsEvent) error) error {
	return a.history.Collect(ctx, a.scope(c), q, tell)
}

// FirstRead records when a program first read from a job's mount.
func (a *Agent) FirstRead(_ context.Context, c control.Caller, q control.FirstReadRequest) error {
	now := history.Now()
	add := func(s *control.HostState, began time.Duration) {
		at := now.Up - max(q.Ago, 0) - began
		if _, known := s.At(control.PointFirstExec); !known && at > 0 {
			s.Phases = append(s.Phases, control.Phase{Name: control.PointFirstExec, Start: at, End: at})
		}
	}
	if j := a.job(q.Job); j != nil && !j.restored && (c.Root() || c.UID == j.request().UID) {
		j.progress.Update(func(s *control.HostState) { add(s, j.clock.Up) })
		if j.progress.State().Done() {
			j.saveHistory()
		}
		return nil
	}
	return a.history.Update(q.Job, func(r *control.Record) error {
		if !c.Root() && int64(c.UID) != r.UID {
			return fmt.Errorf("%w: stage %s is another user's", control.ErrRefused, q.Job)
		}
		if r.Boot == now.Boot {
			add(&r.State, r.Up)
		}
		return nil
	})
}
