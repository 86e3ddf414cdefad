package transfer

import (
	"context"
	"io"
	"strings"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// A session leads the pulls of other jobs that began later (follow.go). It fetches what they ask for as if one of its
// own readers wanted it, so their requests merge with its download. A follower names the session by its pull ID in
// place of a plan, and needs an access token like any node outside the job.

const (
	// pullPrefix keeps a pull's ID from being taken for that of a plan, which peers would wait for.
	pullPrefix = "pull-"
	// backgroundRank in a follower's Hello says that no request is waiting for its download.
	backgroundRank = 1
	// maxLed bounds the bytes that a follower can make this node prefetch with one request.
	maxLed = 2 * planner.DefaultRun
)

// leader returns the session with a pull ID if it can still fetch layer d, and the layer's number.
func (v *Service) leader(id string, d ztoc.Digest) (*Session, int) {
	v.mu.Lock()
	s := v.pulls[id]
	v.mu.Unlock()
	if s == nil || s.ctx.Err() != nil || s.seeding.abandoned.Load() || !s.Plan.IsLayer(s.Plan.Number(d)) {
		return nil, -1
	}
	return s, s.Plan.Number(d)
}

// isBudgeted reports whether serving a blob to a node outside the job counts against the budget. Those that follow a pull of a file set
// the pace themselves, as within a job: their tasks are running from the start, and each pull has few followers.
func isBudgeted(plan string, b ztoc.BlobRef) bool {
	followsFile := strings.HasPrefix(plan, pullPrefix) && b.Digest.IsIdentity()
	return b.Size > smallBlob && !followsFile
}

// declines reports whether a follower is better off elsewhere, because it is waiting and the budget would slow it down.
func (v *Service) declines(from peer.Asker, b ztoc.BlobRef) bool {
	return from.Priority == ztoc.Prefetch && from.Rank != backgroundRank && isBudgeted(from.Plan, b) && v.Busy() && v.Budget.Exhausted()
}

// fetchForFollower caches a range of layer n.
func (s *Session) fetchForFollower(ctx context.Context, n int, r ztoc.Range, priority ztoc.Priority) error {
	if priority == ztoc.Prefetch && len(s.Plan.Nodes) > 1 { // the trees are about to deliver it in fewer requests
		wait, cancel := context.WithTimeout(ctx, policy.StartupSlack)
		s.awaitDownload(wait, n, r)
		cancel()
	}
	return s.misses.fetchMiss(ctx, n, r, priority)
}

// localPull returns a source for an earlier pull on this node. It needs no token: both jobs share the cache, and
// authz.Job.MayRead decides who may read that.
func (v *Service) localPull(id string) ranges.Source {
	return ranges.Source{Peer: v.Node.Name, Open: func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
		s, n := v.leader(id, d)
		if s == nil || r.End > s.Blobs[n].Ref.Size {
			return nil, peer.ErrNotHere
		}
		r.End = min(r.End, r.Start+maxLed)
		body, err := v.Cache.Section(s.Blobs[n].Ref, r)
		if err != nil {
			return nil, err
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(s.ctx, cancel)()
		if s.fetchForFollower(ctx, n, r, fetch.Priority(ctx)) != nil {
			_ = body.Close()
			return nil, peer.ErrNotHere
		}
		return body, nil
	}}
}
