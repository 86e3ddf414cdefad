package transfer

import (
	"fmt"
	"time"

	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
)

// errLeft marks a stream that the Referee has ended, as opposed to one that has failed.
var errLeft = fmt.Errorf("%w", peer.ErrSlow)

// SlowParent returns a node that this one has left as too slow, if it has then exceeded its share. Otherwise it returns "".
func (s *Session) SlowParent() string {
	if name := s.slowParent.Load(); name != nil && s.ExceedsShare() {
		return *name
	}
	return ""
}

// reviewParents ends the streams that the Referee rejects, until the download ends.
func (d *download) reviewParents() {
	var referee planner.Referee
	readsWaited := d.readsWait.Elapsed()
	for {
		starved, err := d.node.Measured.Sleep(d.ctx, planner.LookEvery)
		if err != nil {
			return
		}
		before := readsWaited
		readsWaited = d.readsWait.Elapsed()
		d.review(&referee, planner.View{
			ReadsWait: readsWaited > before,
			Now:       time.Now(), Received: d.Progress.Received(), RegistryRate: d.router.registry.link.Rate(planner.DefaultRun),
			Starved: starved, Background: d.budgeted() || d.router.registry.trickles(), // in both cases, healthy parents are slow
		})
	}
}

func (d *download) review(referee *planner.Referee, v planner.View) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.chargeWait(v.Now, v.Received)
	var connected []*parent
	var feeds []*planner.Feed
	for _, p := range d.parents {
		if bytes, waited, ok := p.pace(); ok {
			p.feed.Bytes, p.feed.Waited = bytes, waited
			p.feed.Got, p.feed.Wanted, p.feed.Depth = p.received.Load()-p.before, p.requested.Load()-p.before, p.depth
			connected, feeds = append(connected, p), append(feeds, &p.feed)
		}
	}
	for i, why := range referee.Review(v, feeds) {
		if why != "" {
			connected[i].abort(fmt.Errorf("%w: %s", errLeft, why))
			connected[i].abort = nil
		}
	}
}

// chargeWait works out, for the job's report, how long each parent has held up the download. It is charged the time
// since the last review if all other sources delivered less than half the average rate. The caller holds d.mu.
func (d *download) chargeWait(now time.Time, received int64) {
	took, average := now.Sub(d.checked), float64(received)/now.Sub(d.Progress.Began).Seconds()
	for _, p := range d.parents {
		got := p.received.Load()
		if others := received - d.received - (got - p.checked); float64(others) <= average/2*took.Seconds() {
			p.waited += took
		}
		p.checked = got
	}
	d.checked, d.received = now, received
}
