package transfer

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	runsInFlight = 2       // per root, at least: one being received, one being requested
	runOverlap   = 1 << 20 // bytes left of a run when the next is requested, to hide the registry's latency
	fewSeeds     = 4       // with fewer, both runs are received at once: one connection rarely fills the link

	maxJobRuns       = 64        // in flight on all seeds together
	bytesPerExtraRun = 512 << 10 // of one response's bandwidth-delay product
	shortRun         = 1 << 20   // bytes of a run that costs mostly latency

	startupSlack   = 2 * time.Second // a root waits this much longer than expected for the others' startup set
	maxStartupWait = 20 * time.Second
)

// seed fetches this node's share: metadata alongside the layers, and of those the startup working set first.
func (d *download) seed() error {
	p := d.s.Plan
	runs := p.Runs(p.Me)
	first := slices.IndexFunc(runs, func(r planner.Run) bool { return p.IsLayer(r.Blob) })
	if first < 0 {
		return d.fetchRuns(runs)
	}
	metadata, runs := runs[:first], runs[first:]
	d.group.Go(func() error { return d.fetchRuns(metadata) })
	d.probeBackups(runs[0])
	if p.Spec.KnowsFirst() {
		var startup []planner.Run
		for _, run := range runs {
			in, _ := split([]ztoc.Range{run.Range}, p.Spec.Blobs[run.Blob].First)
			for _, r := range in {
				startup = append(startup, planner.Run{Blob: run.Blob, Range: r})
			}
		}
		began := time.Now()
		if err := d.fetchRuns(startup); err != nil {
			return err
		}

		// Leave the links to the other roots. Their shares are equal, but the registry may serve them in turn.
		expected := time.Since(began) * time.Duration(len(p.Seeds()))
		wait, cancel := context.WithTimeout(d.ctx, min(expected+startupSlack, maxStartupWait))
		_ = d.s.AwaitStartupSet(wait)
		cancel()
	}
	return d.fetchRuns(runs)
}

// probeBackups finds out whether this root started so late that its backup seeds have taken over.
func (d *download) probeBackups(r planner.Run) {
	s, h := d.s, d.s.Blobs[r.Blob]
	_, piece := s.Plan.Range(r.First)
	if h.Have(piece) {
		return
	}

	// Give up quickly on a silent node. A busy one may be checking access, and could save a whole run.
	quick, busy := s.node.Timeout/15, s.node.Timeout/3
	p := make([]byte, piece.Len())
	for _, i := range s.Plan.Deputies(s.Plan.Tree(r.First)) {
		for began := time.Now(); ; time.Sleep(quick / 10) {
			ctx, cancel := context.WithTimeout(d.ctx, quick)
			err := s.node.Client.Read(ctx, s.Plan.Nodes[i], s.Hello, h.Ref.Digest, p, piece.Start)
			cancel()
			if err == nil {
				s.log.Info("started late: peers already have this node's share")
				s.startedLate.Store(true)
				return
			}
			if !errors.Is(err, peer.ErrBusy) || time.Since(began) > busy {
				break
			}
		}
	}
}

// window is how many runs to request at once. A nearby registry or a slow link needs few, and layers then arrive in
// the order in which they are decompressed and hashed. More requests lower the rate of each once the link is full,
// which shrinks the window again.
func window(link *fetch.Link, run int64, seeds, requests int) int {
	most := max(runsInFlight, min(requests-requests/4, maxJobRuns/seeds)) // the chain reserves a quarter for misses
	if run <= shortRun && !link.Near() {
		return most
	}
	return min(most, runsInFlight+int(link.RoundTrip()/bytesPerExtraRun))
}

// fetchRuns requests runs in order, within the window and the budget.
func (d *download) fetchRuns(runs []planner.Run) error {
	s, seeds := d.s, len(d.s.Plan.Seeds())
	g, ctx := errgroup.WithContext(d.ctx)
	var inFlight atomic.Int64
	ended := make(chan struct{}, 1)
	for _, run := range runs {
		limit := func() int64 {
			if d.budgeted() && s.svc.Budget.Exhausted() {
				return 1
			}
			return int64(window(s.registry.link, run.Range.Len(), seeds, s.svc.Requests))
		}
		for inFlight.Load() >= limit() {
			<-ended
		}
		if d.admit(ctx, run.Blob, run.Range); ctx.Err() != nil {
			break
		}
		inFlight.Add(1)
		running, done := context.WithCancel(ctx)
		g.Go(func() error {
			defer await.Poke(ended)
			defer inFlight.Add(-1)
			defer done()
			return d.fetch(ctx, run.Blob, run.Range)
		})
		if r := run.Range; seeds >= fewSeeds && limit() <= runsInFlight {
			_ = s.Blobs[run.Blob].Wait(running, ztoc.Range{Start: r.Start, End: max(r.Start, r.End-runOverlap)})
		}
	}
	return cmp.Or(g.Wait(), context.Cause(d.ctx))
}
