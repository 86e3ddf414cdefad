package transfer

import (
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
)

const (
	backgroundStall = time.Minute // a parent may send nothing for this long while nobody is waiting for the download

	// A parent that keeps up has sent data recently, and at least at this average rate.
	recently      = 4 * time.Second
	minKeepUpRate = 2 << 20
)

// detectStragglers aborts slow and stalled streams until the download ends.
func (d *download) detectStragglers() {
	var detector planner.Referee
	for tick := time.Tick(planner.LookEvery); await.Chan(d.ctx, tick) == nil; {
		budgeted := d.budgeted()
		if budgeted {
			detector = planner.Referee{}
		}
		d.mu.Lock()
		now, received := time.Now(), d.s.Progress.Received()
		d.chargeWait(now, received)
		var connected []*parent
		var paces []*planner.Feed
		for _, p := range d.parents {
			switch {
			case p.stream == nil:
			case budgeted: // so are the parents, whose rates then mean nothing
				if p.pace = (planner.Feed{}); now.Sub(p.advanced) > backgroundStall {
					p.abort(fmt.Errorf("%w: nothing for %v", peer.ErrSlow, backgroundStall))
				}
			default:
				p.pace.Bytes, p.pace.Waited = p.stream.Pace()
				p.pace.Got, p.pace.Wanted = p.received.Load(), p.requested.Load()
				connected, paces = append(connected, p), append(paces, &p.pace)
			}
		}
		for i, why := range detector.Judge(now, received, paces) {
			if why != "" && !connected[i].keepsUp(now, d.s.registry.link.Rate(planner.DefaultRun)) {
				connected[i].abort(fmt.Errorf("%w: %s", peer.ErrSlow, why))
			}
		}
		d.mu.Unlock()
	}
}

// chargeWait charges a parent the time since the last check if all other sources delivered less than half the average
// rate. Otherwise a slow parent has cost nothing. The caller holds d.mu.
func (d *download) chargeWait(now time.Time, received int64) {
	took, average := now.Sub(d.checked), float64(received)/now.Sub(d.s.Progress.Began).Seconds()
	for _, p := range d.parents {
		got := p.received.Load()
		if others := received - d.received - (got - p.checked); float64(others) <= average/2*took.Seconds() {
			p.waited += took
		}
		if got > p.checked {
			p.checked, p.advanced = got, now
		}
	}
	d.checked, d.received = now, received
}

// keepsUp reports whether a parent, however it compares with the others, delivers at least half the rate of a registry
// request. Excluding it would then fetch its share twice for little gain. The caller holds download.mu.
func (p *parent) keepsUp(now time.Time, registryRate float64) bool {
	rate := float64(p.received.Load()) / now.Sub(p.began).Seconds()
	return registryRate > 0 && now.Sub(p.advanced) < recently && rate >= max(registryRate/2, minKeepUpRate)
}
