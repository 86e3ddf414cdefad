package agent

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// Stage begins an order on all its hosts and tells how they come along, until each is ready or has failed. When the client goes away the
// stage goes on.
func (a *Agent) Stage(ctx context.Context, c control.Caller, q control.StageRequest, tell func(control.StageEvent) error) error {
	began := time.Now()
	o, err := a.requestOf(ctx, c, q)
	if err != nil {
		a.log.Audit("refused", "image", q.Image, "caller", c.String(), "cause", err.Error())
		a.log.Stages.WithLabelValues("refused").Inc()
		return err
	}
	if q.Announce {
		a.announceJob(ctx, o)
		return nil
	}
	o.Try = rand.Text()
	a.log.Audit("stage-asked", "job", o.Job, "image", o.Image, "uid", o.UID, "caller", c.String(), "hosts", len(o.Hosts))
	watched := o.Hosts
	if q.Here {
		watched = slices.DeleteFunc(slices.Clone(o.Hosts), func(h peer.Host) bool { return h.Name != a.o.Name })
	}
	g := &gathering{
		a: a, o: o, began: began, hosts: watched, states: make([]control.HostState, len(watched)), silent: make([]bool, len(watched)), fresh: make(chan struct{}, 1),
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var wg sync.WaitGroup
	defer wg.Wait()
	for i, h := range watched {
		g.states[i] = control.HostState{Host: h.Name, Phase: control.PhaseWaiting}
		wg.Go(func() { g.follow(ctx, i) })
	}
	defer cancel()
	if err := g.show(ctx, tell); err != nil {
		return err
	}
	r := g.report()
	return tell(control.StageEvent{Report: &r})
}

// requestOf checks a request and makes it an order.
func (a *Agent) requestOf(ctx context.Context, c control.Caller, q control.StageRequest) (resolve.Request, error) {
	o := resolve.Request{Job: q.Job, Image: q.Image, Platform: q.Platform, UID: c.UID, GID: c.GID, NoMount: q.NoMount, Timeout: q.Timeout, Secret: q.Secret, Array: q.Array, Revision: q.Revision}
	if q.UID >= 0 && uint32(q.UID) != c.UID {
		if !a.mayActForOthers(c) {
			return o, fmt.Errorf("%w: uid %d cannot stage for uid %d", control.ErrRefused, c.UID, q.UID)
		}
		o.UID, o.GID = uint32(q.UID), uint32(max(q.GID, 0))
	}
	for _, name := range []string{q.Job, q.Array, q.Platform, q.Revision} { // they are kept, sent to all hosts, and shown to root
		if len(name) > peer.MaxName || strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsGraphic(r) }) {
			return o, control.Errorf(control.CodeUsage, "%.40q… is no name: %d printable bytes at most", name, peer.MaxName)
		}
	}
	secret := 0
	for host, s := range q.Secret {
		secret += len(host) + len(s)
	}
	if secret > maxSecret {
		return o, control.Errorf(control.CodeUsage, "%d bytes to be shown to registries, at most %d", secret, maxSecret)
	}
	ref, err := origin.ParseReference(q.Image)
	if err != nil {
		return o, err
	}
	o.Image = ref.String()
	if ref.Layout != "" && int(o.UID) != os.Geteuid() {
		// The agent's rights are not the user's: it would read, and show him, what he may not.
		return o, fmt.Errorf("%w: %s: an agent of uid %d reads no path for uid %d; push the image to a registry, or use 'muster mount'", control.ErrRefused, o.Image, os.Geteuid(), o.UID)
	}
	if err := a.o.Images(o.Image); err != nil {
		return o, fmt.Errorf("%w: %w", control.ErrRefused, err)
	}
	if o.Ready, err = control.ParseReady(string(q.Ready)); err != nil {
		return o, &control.Error{Text: err.Error(), Code: control.CodeUsage}
	}
	hosts := q.Hosts
	if len(hosts) == 0 {
		hosts = []string{a.o.Name}
	}
	if len(hosts) > planner.MaxHosts {
		return o, control.Errorf(control.CodeUsage, "%d hosts; a job has %d at most", len(hosts), planner.MaxHosts)
	}
	known := make(map[string]bool, len(hosts))
	for _, h := range hosts {
		host, err := a.node.Lookup(ctx, h)
		if err != nil {
			return o, err
		}
		if known[host.Name] {
			return o, &control.Error{Text: "host " + host.Name + " is named twice", Code: control.CodeUsage}
		}
		known[host.Name] = true
		o.Hosts = append(o.Hosts, host)
	}
	if q.Announce && !a.mayActForOthers(c) {
		return o, fmt.Errorf("%w: only root announces jobs", control.ErrRefused)
	}
	if !q.Announce && !o.Has(a.o.Name) {
		return o, control.Errorf(control.CodeUsage, "this host, %s, is not among the hosts %s: ask an agent of the job", a.o.Name, strings.Join(q.Hosts, ","))
	}
	if o.Job == "" {
		o.Job = "muster-" + store.Key(fmt.Sprint(o.UID) + " " + o.Image + " " + strings.Join(o.Names(), " "))[:10]
	}
	return o, nil
}

// maxSecret bounds what a user's credentials for an order take, bytes.
const maxSecret = 64 << 10

// A gathering watches an order on hosts.
type gathering struct {
	a     *Agent
	o     resolve.Request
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

// follow begins the order on one host and follows it to the end.
func (g *gathering) follow(ctx context.Context, i int) {
	h := g.hosts[i]
	id := g.o.ID()
	fail := func(err error) {
		if ctx.Err() == nil {
			g.set(i, control.HostState{Host: h.Name, Phase: control.PhaseFailed, Error: err.Error(), Code: g.a.o.ExitCode(err), Took: time.Since(g.began)}, "", "")
		}
	}
	here := h.Name == g.a.o.Name
	var err error
	if here {
		_, err = g.a.begin(g.o)
	} else {
		err = g.beginAt(ctx, h)
	}
	if err != nil {
		fail(fmt.Errorf("host %s: %w", h.Name, err))
		return
	}
	version, silent, gone := -1, time.Now(), false
	for {
		var r stateResponse
		if here {
			r, err = g.a.handleState(ctx, h.Name, stateRequest{id, version, g.every()})
		} else {
			ask, cancel := context.WithTimeout(ctx, g.every()+answerWait)
			r, err = peer.Ask(ask, g.a.node.Client, h, stateRPC, stateRequest{id, version, g.every()})
			gone = ask.Err() == nil
			cancel()
		}
		switch {
		case ctx.Err() != nil:
			return
		case err != nil && g.over(i, time.Since(silent), gone):
			fail(fmt.Errorf("host %s: no answer for %v: %w", h.Name, time.Since(silent).Round(time.Second), err))
			return
		case errors.Is(err, peer.ErrNotHere) && !here: // its agent was started again in the middle
			if err := g.beginAt(ctx, h); err != nil {
				fail(fmt.Errorf("host %s: %w", h.Name, err))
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

// every is how often a host tells how it comes along: with many hosts less often, so that listening stays cheap. The end is told at once.
func (g *gathering) every() time.Duration {
	return min(max(stateEvery, time.Duration(len(g.hosts))*3*time.Millisecond), 5*time.Second)
}

// How long a host may be silent that has taken the order (until then see Options.Absent), and, when only silent hosts are left to wait for, while nobody
// listens there. The last one is how much a host that dies costs the others at most; an agent that is being started again has about that time. A host
// that listens and does not answer may only be stopped for a moment.
const (
	hostSilence = 15 * time.Second
	lastSilence = 1500 * time.Millisecond
	answerWait  = 2 * time.Second // of one question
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
		_, err := peer.Ask(ctx, g.a.node.Client, h, stageRPC, g.o)
		if err == nil || ctx.Err() != nil || errors.Is(err, peer.ErrDenied) || time.Since(began) > g.a.o.Absent {
			return err
		}
		_ = await.Sleep(ctx, stateEvery)
	}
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
