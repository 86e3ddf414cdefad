package transfer

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/internal/stagecap"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// maxWant bounds the bytes of one request. It is half of what the protocol allows, because ranges need not be whole pieces.
const maxWant = peer.MaxPieces * ztoc.PieceSize / 2

// A lane is one of a parent's streams. The lanes take the pieces of each tree in turn, and receive and write them on a core
// each.
type lane struct {
	p      *parent
	number int

	// Guarded by download.mu.
	pending []int        // trees not yet requested
	stream  *peer.Stream // nil unless connected

	open atomic.Int64 // unanswered requests, and one more while requests are being made
}

var errAnswered = errors.New("all requests are answered")

// receive returns errAnswered when no lane has a request left. Until then it stays, because a tree may be added.
func (l *lane) receive(ctx context.Context) error {
	p, d := l.p, l.p.d
	stream, err := d.node.Client.Open(ctx, d.Plan.Nodes[p.node], d.client.Hello)
	if err != nil {
		return err
	}
	defer func() { _ = stream.Close() }()
	d.Progress.PeerRequests.Add(1)
	d.mu.Lock()
	l.stream = stream
	d.mu.Unlock()
	var capped stagecap.Stream
	for err == nil {
		if err := l.request(stream); err != nil {
			return err
		}
		if l.open.Load() == 0 && p.answered() {
			return errAnswered
		}
		var e peer.Event
		switch e, err = d.Progress.PeerPace.Next(stream); {
		case err != nil:
		case e.Kind == peer.Bytes:
			capped.Received(len(e.Data))
			err = p.write(e)
			d.pace(ctx, e.Range.Len())
		case e.Kind == peer.Missing:
			p.withdrawn(d.Plan.Number(e.Digest), e.Ranges)
		case e.Kind == peer.Done:
			l.open.Add(-1)
		case e.Kind == peer.Refused:
			err = refusedRequest{e.Err}
		}
	}
	return err
}

func (p *parent) answered() bool {
	p.d.mu.Lock()
	defer p.d.mu.Unlock()
	return !slices.ContainsFunc(p.lanes, func(l *lane) bool { return len(l.pending) > 0 || l.open.Load() > 0 })
}

// A refusedRequest is a parent's answer to a request, as opposed to a failure of the stream.
type refusedRequest struct{ error }

// request asks for the pending trees: metadata first, then the startup working set, then the rest.
func (l *lane) request(stream *peer.Stream) error {
	d := l.p.d
	d.mu.Lock()
	pending := l.pending
	l.pending = nil
	l.open.Add(1)
	d.mu.Unlock()
	defer l.open.Add(-1)
	if len(pending) == 0 {
		return nil
	}
	const metadata, startup, rest = 0, 1, 2
	blobs, classes := d.Plan.Spec.Blobs, [3]map[int][]ztoc.Range{{}, {}, {}}
	for _, t := range pending {
		for n, gaps := range d.missingOf(l.share(d.pieces[t])) {
			if blobs[n].Kind != planner.Layer {
				classes[metadata][n] = append(classes[metadata][n], gaps...)
				continue
			}
			in, out := interval.Split(gaps, blobs[n].First)
			classes[startup][n], classes[rest][n] = append(classes[startup][n], in...), append(classes[rest][n], out...)
		}
	}
	for class, wanted := range classes {
		want := stream.Want
		if class == startup {
			want = stream.WantSoon
		}
		for n, b := range blobs {
			for _, batch := range batches(wanted[n], peer.MaxRanges/2, maxWant) {
				if _, err := want(b.Digest, batch); err != nil {
					return err
				}
				l.open.Add(1)
				for _, r := range batch {
					l.p.requested.Add(r.Len())
				}
			}
		}
	}
	return nil
}

// share returns the lane's part of a tree's pieces.
func (l *lane) share(pieces []planner.Piece) (mine []planner.Piece) {
	for i := l.number; i < len(pieces); i += len(l.p.lanes) {
		mine = append(mine, pieces[i])
	}
	return mine
}

// batches divides ranges into requests of at most so many ranges and bytes.
func batches(list []ztoc.Range, ranges int, bytes int64) (out [][]ztoc.Range) {
	var room int64
	for _, r := range list {
		for !r.Empty() {
			if room == 0 || len(out[len(out)-1]) == ranges {
				out, room = append(out, nil), bytes
			}
			part := ztoc.Range{Start: r.Start, End: min(r.End, r.Start+room)}
			out[len(out)-1] = append(out[len(out)-1], part)
			r.Start, room = part.End, room-part.Len()
		}
	}
	return out
}
