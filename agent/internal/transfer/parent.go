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

	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/ranges"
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

// A parent is the stream of pieces from one ancestor.
type parent struct {
	d                   *download
	node                int
	name                string
	received, requested atomic.Int64 // bytes

	// Guarded by download.mu.
	trees   map[int]bool
	pending []int        // trees not yet requested
	stream  *peer.Stream // nil unless connected
	abort   context.CancelCauseFunc
	feed    planner.Feed
	before  int64         // received on earlier streams
	depth   int           // see planner.Feed
	waited  time.Duration // see chargeWait
	checked int64         // received at the last review

	// Used only by run.
	open     int // unanswered requests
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
		d.parents[node] = p
		d.group.Go(p.run)
	}
	p.trees[tree], p.depth = true, min(p.depth, d.Plan.Depth(tree, node))
	p.pending = append(p.pending, tree) // requested after the next frame, which comes within peer.Beat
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
		if declined || err == nil && !slices.Contains(p.pending, t) {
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
		if d.exclude(p.node, err.Error(), p.waited) && errors.Is(err, peer.ErrSlow) {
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

func (p *parent) receive() error {
	d := p.d
	ctx, cancel := context.WithCancelCause(d.ctx)
	defer cancel(nil)
	stream, err := d.node.Client.Open(ctx, d.Plan.Nodes[p.node], d.client.Hello)
	if err != nil {
		return err
	}
	defer func() {
		paced, waited := stream.Pace()
		d.Progress.Paced.Add(paced)
		d.Progress.PeerWait.Add(int64(waited))
		_ = stream.Close()
	}()
	d.Progress.PeerRequests.Add(1)
	d.mu.Lock()
	p.stream, p.abort, p.feed, p.open = stream, cancel, planner.Feed{}, 0
	p.before = p.received.Load()
	d.mu.Unlock()
	for err == nil {
		if err := p.request(stream); err != nil || p.open == 0 {
			return err
		}
		var e peer.Event
		switch e, err = stream.Next(); {
		case err != nil:
		case e.Kind == peer.Bytes:
			err = p.write(e)
			d.budget.Wait(ctx, e.Range.Len(), d.budgeted)
		case e.Kind == peer.Missing:
			p.withdrawn(d.Plan.Number(e.Digest), e.Ranges)
		case e.Kind == peer.Done:
			p.open--
		case e.Kind == peer.Refused:
			p.open--
			err = p.refused(e.Err)
		}
	}
	return err
}

// request asks for the pending trees: metadata first, then the startup working set, then the rest.
func (p *parent) request(stream *peer.Stream) error {
	p.d.mu.Lock()
	pending := p.pending
	p.pending = nil
	p.d.mu.Unlock()
	if len(pending) == 0 {
		return nil
	}
	const metadata, startup, rest = 0, 1, 2
	blobs, classes := p.d.Plan.Spec.Blobs, [3]map[int][]ztoc.Range{{}, {}, {}}
	for _, t := range pending {
		for n, gaps := range p.d.missing(t) {
			if blobs[n].Kind != planner.Layer {
				classes[metadata][n] = append(classes[metadata][n], gaps...)
				continue
			}
			in, out := split(gaps, blobs[n].First)
			classes[startup][n], classes[rest][n] = append(classes[startup][n], in...), append(classes[rest][n], out...)
		}
	}
	for class, wanted := range classes {
		want := stream.Want
		if class == startup {
			want = stream.WantSoon
		}
		for n, b := range blobs {
			for batch := range slices.Chunk(wanted[n], peer.MaxRanges/2) {
				if _, err := want(b.Digest, batch); err != nil {
					return err
				}
				p.open++
				for _, r := range batch {
					p.requested.Add(r.Len())
				}
			}
		}
	}
	return nil
}

func (p *parent) requestAgain() {
	p.d.mu.Lock()
	defer p.d.mu.Unlock()
	p.pending = slices.Collect(maps.Keys(p.trees))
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
