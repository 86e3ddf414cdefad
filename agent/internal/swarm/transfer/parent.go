package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

var (
	// errDeclined marks a refusal by an authenticated parent, as opposed to whatever else listens at its address.
	errDeclined  = errors.New("the parent declined")
	errPlanSent  = errors.New("the parent did not know the plan")
	errNotCached = errors.New("cannot write to the cache")
)

// maxIdleReconnects is the number of streams in a row that may end without data.
const maxIdleReconnects = 2

// A parent is the streams of pieces from one ancestor.
type parent struct {
	d                   *download
	node                int
	name                string
	lanes               []*lane
	received, requested atomic.Int64 // bytes

	// Guarded by download.mu.
	trees   map[int]bool
	abort   context.CancelCauseFunc // nil once it was called
	feed    planner.Feed
	before  int64         // received on earlier streams
	depth   int           // see planner.Feed
	waited  time.Duration // see chargeWait
	checked int64         // received at the last review

	// Used only by run.
	timeouts int
	sentPlan bool
}

// subscribe adds a tree to a node's stream, starting the stream if necessary.
func (d *download) subscribe(node, tree int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	p := d.parents[node]
	if p == nil {
		p = &parent{d: d, node: node, name: d.Plan.Nodes[node].Name, depth: math.MaxInt, trees: map[int]bool{}}
		for i := range d.streams {
			p.lanes = append(p.lanes, &lane{p: p, number: i})
		}
		d.parents[node] = p
		d.group.Go(p.run)
	}
	p.trees[tree], p.depth = true, min(p.depth, d.Plan.Depth(tree, node))
	for _, l := range p.lanes {
		l.pending = append(l.pending, tree) // requested after the next frame, which comes within peer.Beat
	}
}

// run receives until every request is answered. If the parent fails, its trees fail over and the download continues.
func (p *parent) run() error {
	d := p.d
	err := p.receiveAll()
	declined := errors.Is(err, peer.ErrBusy) || errors.Is(err, errDeclined)
	d.mu.Lock()
	delete(d.parents, p.node)
	trees := slices.Sorted(maps.Keys(p.trees))
	for _, t := range trees {
		pending := slices.ContainsFunc(p.lanes, func(l *lane) bool { return slices.Contains(l.pending, t) })
		if declined || err == nil && !pending {
			d.health[t].Mark(p.name, cluster.Declined)
		}
	}
	d.mu.Unlock()
	switch {
	case d.ctx.Err() != nil:
		return context.Cause(d.ctx)
	case errors.Is(err, errNotCached):
		return err
	case declined:
		d.log.Info("a parent declined; trying other sources", "host", p.name, "cause", err)
	case err != nil:
		d.node.NoteDataError(&d.client.Contacts, p.name, err)
		if d.exclude(p.node, err.Error(), p.waited) && errors.Is(err, peer.ErrSlow) {
			d.slowParent.CompareAndSwap(nil, &p.name)
			d.notify(peer.Note{Kind: peer.NoteSlow}, p.node)
		}
	}
	for _, t := range trees {
		d.failOver(t) // does nothing for a complete tree
	}
	return nil
}

// receiveAll receives on as many streams as it takes.
func (p *parent) receiveAll() error {
	for idle := 0; ; p.requestAgain() {
		got := p.received.Load()
		err := p.receive()
		idle++
		if p.received.Load() > got {
			idle = 0
		}
		if idle > maxIdleReconnects || p.d.ctx.Err() != nil || !p.worthRetrying(err) {
			return err
		}
	}
}

// worthRetrying reports whether a new stream is likely to succeed.
func (p *parent) worthRetrying(err error) bool {
	switch {
	case errors.Is(err, errLeft):
		return false
	case ranges.IsTimeout(err) && p.timeouts < policy.MaxTimeouts, p.timeouts < policy.MaxStarvedTimeouts && p.d.client.Excuses(err):
		p.timeouts++
	default: // even a healthy stream is cut when its certificate expires
		return errors.Is(err, errPlanSent) || errors.Is(err, peer.ErrTruncated)
	}
	return p.d.node.Responds(p.d.ctx, p.d.Plan.Nodes[p.node], p.d.node.Timeouts().Ping())
}

// receive runs all lanes, until they have finished or one has failed.
func (p *parent) receive() error {
	d := p.d
	ctx, cancel := context.WithCancelCause(d.ctx)
	defer cancel(nil)
	d.mu.Lock()
	p.abort, p.feed, p.before = cancel, planner.Feed{}, p.received.Load()
	for _, l := range p.lanes {
		l.stream = nil
		l.open.Store(0)
	}
	d.mu.Unlock()
	g, ctx := panics.WithContext(ctx)
	for _, l := range p.lanes {
		g.Go(func() error { return l.receive(ctx) })
	}
	err := g.Wait()
	if r, ok := err.(refusedRequest); ok {
		return p.refused(r.error)
	}
	if err == errAnswered {
		return nil
	}
	return err
}

// pace is peer.Stream.Pace for all lanes, which wait at the same time. It reports whether the parent is connected. The
// caller holds download.mu.
func (p *parent) pace() (bytes int64, waited time.Duration, connected bool) {
	for _, l := range p.lanes {
		if l.stream != nil {
			b, w := l.stream.Pace()
			bytes, waited, connected = bytes+b, waited+w/time.Duration(len(p.lanes)), p.abort != nil
		}
	}
	return bytes, waited, connected
}

func (p *parent) requestAgain() {
	p.d.mu.Lock()
	defer p.d.mu.Unlock()
	for _, l := range p.lanes {
		l.pending = slices.Collect(maps.Keys(p.trees))
	}
	p.requested.Store(p.received.Load())
}

func (p *parent) write(e peer.Event) error {
	d := p.d
	n := d.Plan.Number(e.Digest)
	if n < 0 {
		return fmt.Errorf("%w: data for an unknown blob", peer.ErrProtocol)
	}
	if err := d.chain.Give(d.blobs[n].Ref, e.Data, e.Range.Start); err != nil {
		return fmt.Errorf("%w: %w", errNotCached, err)
	}
	d.sources.fromPeer(p.node, d.Plan.PiecesIn(n, e.Range))
	d.client.Count(p.name, len(e.Data))
	p.received.Add(e.Range.Len())
	return nil
}

// withdrawn fails over the trees of ranges that the parent will not deliver.
func (p *parent) withdrawn(n int, list []ztoc.Range) {
	if n < 0 {
		return
	}
	d := p.d
	for _, r := range list {
		for _, x := range d.Plan.PiecesIn(n, r) {
			t := d.Plan.Tree(x)
			d.health[t].Mark(p.name, cluster.Declined)
			d.mu.Lock()
			subscribed := p.trees[t]
			delete(p.trees, t)
			d.mu.Unlock()
			if subscribed {
				d.failOver(t)
			}
		}
	}
}

// refused handles a refused request. A parent that does not know the plan is sent it, once.
func (p *parent) refused(err error) error {
	if errors.Is(err, peer.ErrDenied) {
		return fmt.Errorf("%w: %w", errDeclined, err)
	}
	if p.sentPlan || !errors.Is(err, peer.ErrNotHere) {
		return err
	}
	p.sentPlan = true
	if err = p.d.SendPlan(p.d.ctx, p.node); errors.Is(err, peer.ErrNotHere) { // for example, an unsigned plan
		return fmt.Errorf("%w: %w", errDeclined, err)
	}
	return cmp.Or(err, errPlanSent)
}
