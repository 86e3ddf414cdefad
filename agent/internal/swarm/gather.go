package swarm

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// Stage starts a request on its nodes and reports their progress until each is ready or has failed. Staging continues if
// the client disconnects.
func (sw *Swarm) Stage(ctx context.Context, c control.Caller, q control.StageRequest, tell func(control.StageEvent) error) error {
	began := time.Now()
	o, err := sw.RequestOf(ctx, c, q)
	if err != nil {
		sw.Log.Audit("refused", "image", q.Image, "caller", c.String(), "cause", err.Error())
		sw.Log.Stages.WithLabelValues("refused").Inc()
		return err
	}
	if q.Announce {
		sw.announceJob(ctx, o)
		return nil
	}
	o.Try = rand.Text()
	sw.Log.Audit("stage-asked", "job", o.Job, "image", o.Image, "uid", o.UID, "caller", c.String(), "hosts", len(o.Hosts))
	watched := o.Hosts
	if q.Here {
		watched = slices.DeleteFunc(slices.Clone(o.Hosts), func(h peer.Host) bool { return h.Name != sw.o.Name })
	}
	g := &gathering{
		swarm: sw, o: o, id: o.ID(), began: began, hosts: watched, states: make([]control.HostState, len(watched)), silent: make([]bool, len(watched)), fresh: make(chan struct{}, 1),
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	following, ctx := panics.WithContext(ctx)
	defer following.Wait() // the result is ignored: an error cancels ctx, so g.show returns that error
	pending, unstarted := watched, map[peer.Host]bool{}
	if !q.Here {
		pending = sw.broadcast(ctx, o)
	}
	for _, h := range pending {
		unstarted[h] = true
	}
	for i, h := range watched {
		g.states[i] = control.HostState{Host: h.Name, Phase: control.PhaseWaiting}
	}
	direct := func(i int) { following.Go(func() error { g.follow(ctx, i, unstarted[watched[i]]); return nil }) }
	var started []int
	for i, h := range watched {
		if unstarted[h] || h.Name == sw.o.Name {
			direct(i)
		} else {
			started = append(started, i)
		}
	}
	following.Go(func() error { g.followTree(ctx, started, direct); return nil })
	defer cancel()
	if err := g.show(ctx, tell); err != nil {
		return err
	}
	r := g.report()
	return tell(control.StageEvent{Report: &r})
}

// A gathering collects the progress of a request from its nodes.
type gathering struct {
	swarm *Swarm
	o     resolve.Request
	id    string      // of o
	hosts []peer.Host // those that are watched
	began time.Time
	fresh chan struct{} // capacity 1: a state has changed

	mu      sync.Mutex
	states  []control.HostState
	silent  []bool // the host did not answer the last question
	changed map[int]bool
	digest  ztoc.Digest
	plan    string
}

func (g *gathering) set(i int, s control.HostState, digest ztoc.Digest, plan string) {
	g.mu.Lock()
	g.states[i] = s
	if g.changed == nil {
		g.changed = map[int]bool{}
	}
	g.changed[i] = true
	g.digest, g.plan = cmp.Or(digest, g.digest), cmp.Or(plan, g.plan)
	g.mu.Unlock()
	await.Poke(g.fresh)
}

// followTree polls many nodes along a tree until they are done. The last few, and those that the tree does not reach,
// are handed to direct.
func (g *gathering) followTree(ctx context.Context, pending []int, direct func(i int)) {
	for len(pending) > cluster.TreeAbove && ctx.Err() == nil {
		hosts := make([]peer.Host, len(pending))
		for k, i := range pending {
			hosts[k] = g.hosts[i]
		}
		answers := stateTree.Ask(ctx, g.swarm.Node, hosts, g.poll(-1), g.every())
		pending = slices.DeleteFunc(pending, func(i int) bool {
			r, ok := answers[g.hosts[i].Name]
			if r.State.Host = g.hosts[i].Name; ok {
				g.set(i, r.State, r.Digest, r.Plan)
			} else {
				direct(i)
			}
			return !ok || r.State.Done()
		})
	}
	for _, i := range pending {
		direct(i)
	}
}

// follow polls one node until it is done, after starting the job there if necessary.
func (g *gathering) follow(ctx context.Context, i int, start bool) {
	h := g.hosts[i]
	fail := func(err error) {
		if ctx.Err() == nil {
			g.set(i, control.HostState{Host: h.Name, Phase: control.PhaseFailed, Error: err.Error(), Code: g.swarm.o.ExitCode(err), Took: time.Since(g.began)}, "", "")
		}
	}
	here := h.Name == g.swarm.o.Name
	var err error
	if here {
		var j *Job
		j, err = g.swarm.Begin(g.o)
		if err == nil {
			j.waiters.Add(1)
			defer j.waiters.Add(-1)
			endWait := j.BeginWait(g.o)
			defer endWait()
		}
	} else if start {
		err = g.beginAt(ctx, h)
	}
	if err != nil {
		fail(fmt.Errorf("node %s: %w", h.Name, err))
		return
	}
	version, silent, gone := -1, time.Now(), false
	for {
		var r stateResponse
		if here {
			r, err = g.swarm.handleState(ctx, h.Name, g.poll(version))
		} else {
			ask, cancel := context.WithTimeout(ctx, g.every()+answerWait+time.Since(silent)) // it may just be slow
			r, err = peer.Ask(ask, g.swarm.Node.Client, h, stateRPC, g.poll(version))
			gone = ask.Err() == nil && !errors.Is(err, context.DeadlineExceeded) // the RPC has its own limit too
			cancel()
		}
		switch {
		case ctx.Err() != nil:
			return
		case errors.Is(err, peer.ErrBusy) && time.Since(g.began) < g.o.Limit():
			silent = time.Now()
			_ = await.Sleep(ctx, stateEvery)
		case err != nil && g.over(i, time.Since(silent), gone):
			fail(fmt.Errorf("node %s: %w", h.Name, g.unresponsive(h, time.Since(silent), err)))
			return
		case errors.Is(err, peer.ErrNotHere) && !here: // its agent was started again in the middle
			if err := g.beginAt(ctx, h); err != nil {
				fail(fmt.Errorf("node %s: %w", h.Name, err))
				return
			}
			version = -1
		case err != nil:
			_ = await.Sleep(ctx, stateEvery)
		}
		if err != nil {
			continue
		}
		silent, version = time.Now(), r.Version
		g.mu.Lock()
		g.silent[i] = false
		g.mu.Unlock()
		r.State.Host = h.Name
		g.set(i, r.State, r.Digest, r.Plan)
		if r.State.Done() {
			return
		}
	}
}

// poll returns the request for a node's state after the given version.
func (g *gathering) poll(version int) stateRequest {
	q := stateRequest{ID: g.id, Version: version, Every: g.every()}
	if !g.o.Here && g.o.Waited >= 0 {
		q.Waited = g.o.Waited + time.Since(g.began)
	}
	return q
}

// every is the interval of progress reports, which grows with the job. Completion is reported at once.
func (g *gathering) every() time.Duration {
	return min(max(stateEvery, time.Duration(len(g.hosts))*3*time.Millisecond), 5*time.Second)
}

// How long a node that has accepted the request may be silent (before that, see Options.Absent). lastSilence applies when
// only silent nodes remain and this one refuses connections: it bounds what a dead node costs the others.
const (
	hostSilence = 15 * time.Second
	lastSilence = 1500 * time.Millisecond
	answerWait  = 2 * time.Second // of the first poll
)

// over reports whether a host that has been silent for so long is given up. gone says that nobody listens there, as against one who does not answer.
func (g *gathering) over(i int, silent time.Duration, gone bool) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.silent[i] = true
	for k, s := range g.states {
		if !s.Done() && !g.silent[k] {
			return silent > hostSilence
		}
	}
	return silent > hostSilence || gone && silent > lastSilence
}

// beginAt has another host begin, asking again while it cannot be reached.
func (g *gathering) beginAt(ctx context.Context, h peer.Host) error {
	for began := time.Now(); ; {
		_, err := cluster.Ask(ctx, g.swarm.Node, h, stageRPC, g.o)
		switch absent := time.Since(began); {
		case err == nil || ctx.Err() != nil || errors.Is(err, peer.ErrDenied):
			return err
		case absent > g.swarm.o.Absent && agentIsDown(err):
			return g.unresponsive(h, absent, err)
		case absent > g.swarm.o.Absent:
			return err
		}
		_ = await.Sleep(ctx, stateEvery)
	}
}

// agentIsDown reports whether an RPC failed because its agent is not running, is shutting down or is frozen.
func agentIsDown(err error) bool {
	return errors.As(err, new(*net.OpError)) || errors.Is(err, peer.ErrTruncated) || errors.Is(err, context.DeadlineExceeded) ||
		strings.Contains(err.Error(), errStopped.Error())
}

// unresponsive logs why a node's agent gave no response, and returns the error for the user.
func (g *gathering) unresponsive(h peer.Host, waited time.Duration, cause error) error {
	g.swarm.Log.Warn("a node's agent is not responding", "job", g.id, "host", h.Name, "cause", cause)
	return control.Errorf(control.CodeNoAgent, "no response for %v from its agent at %s; try again, or ask an administrator to run 'muster doctor' there",
		waited.Round(time.Second), h.Addr)
}

// show tells what changes until all hosts are done.
func (g *gathering) show(ctx context.Context, tell func(control.StageEvent) error) error {
	for {
		if err := await.Chan(ctx, g.fresh); err != nil {
			return err
		}
		g.mu.Lock()
		var e control.StageEvent
		for i := range g.changed {
			e.Hosts = append(e.Hosts, g.states[i])
		}
		g.changed = nil
		left := slices.ContainsFunc(g.states, func(s control.HostState) bool { return !s.Done() })
		g.mu.Unlock()
		slices.SortFunc(e.Hosts, func(a, b control.HostState) int { return cmp.Compare(a.Host, b.Host) })
		if len(e.Hosts) > 0 {
			if err := tell(e); err != nil {
				return err
			}
		}
		if !left {
			return nil
		}
	}
}

// report sums up.
func (g *gathering) report() control.Report {
	g.mu.Lock()
	defer g.mu.Unlock()
	r := control.Report{
		Job: g.o.Job, Image: g.o.Image, Digest: g.digest, Plan: g.plan, Ready: g.o.Ready, Makespan: time.Since(g.began), Hosts: g.states,
	}
	var took []time.Duration
	for _, s := range g.states {
		r.Bytes = r.Bytes.Add(s.Bytes)
		r.Size = max(r.Size, s.Total)
		if s.Phase == control.PhaseFailed {
			r.Failed++
			continue
		}
		took = append(took, s.Took)
	}
	if len(took) > 0 {
		slices.Sort(took)
		r.Median, r.Slowest = took[len(took)/2], took[len(took)-1]
		r.Ratio = float64(r.Slowest) / float64(max(r.Median, 1))
	}
	return r
}
