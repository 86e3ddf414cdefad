package progress

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/await"
)

func TestTimeline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const s = time.Second
		cache := &disk{written: 500} // by earlier jobs
		p := New("node", cache, neverPaused)
		p.Update(func(s *control.HostState) { s.Total = 100 })
		p.Phase("first")
		time.Sleep(s)
		p.Phase("second")
		p.FirstByte()
		p.Cached.Add(10)
		p.FromPeers.Add(20)
		cache.written += 20
		time.Sleep(s)
		p.FirstByte()
		if p.Reach(control.Mounted, control.Warm) || !p.Reach(control.Warm, control.Warm) {
			t.Fatal("the operation did not finish at the wanted level")
		}
		want := []control.Phase{
			{Name: "first", End: s},
			{Name: "second", Start: s, End: 2 * s},
			{Name: control.PointFirstByte, Start: s, End: s},
			{Name: control.PointReady + string(control.Mounted), Start: 2 * s, End: 2 * s},
			{Name: control.PointReady + string(control.Warm), Start: 2 * s, End: 2 * s},
		}
		if got := p.State(); !slices.Equal(got.Phases, want) || got.Present != 30 {
			t.Errorf("at readiness: %+v", got)
		}

		// Background fetching counts as bytes, but not toward the cost of the start.
		time.Sleep(s)
		p.FromRegistry.Add(70)
		cache.written += 70
		if p.Reach(control.Complete, control.Warm) || p.Reach(control.Mounted, control.Warm) {
			t.Error("the operation finished twice")
		}
		got := p.State()
		if got.Ready != control.Complete || got.Present != 100 || got.Bytes.Origin != 70 || got.Took != 2*s || p.Work().Written != 20 {
			t.Errorf("when complete: %+v, %+v", got, p.Work())
		}
	})
}

func TestFailureWakesWatchersAndIsFinal(t *testing.T) {
	p := New("node", new(disk), neverPaused)
	_, before, changed := p.Watch()
	p.Fail(errors.New("no such image"), control.CodeNotFound)
	if _, after, next := p.Watch(); !await.Closed(changed) || await.Closed(next) || after <= before {
		t.Error("watchers do not see exactly one change")
	}
	finished := p.Reach(control.Mounted, control.Mounted)
	if s := p.State(); finished || s.Phase != control.PhaseFailed || s.Error != "no such image" || s.Code != control.CodeNotFound {
		t.Errorf("finished %v: %+v", finished, s)
	}
}

func neverPaused(_, _ time.Time) time.Duration { return 0 }

// pauses has each second in which an agent did not run.
type pauses []time.Time

func (p *pauses) sleep(d time.Duration) {
	for range d / time.Second {
		*p = append(*p, time.Now())
		time.Sleep(time.Second)
	}
}

func (p *pauses) between(from, until time.Time) (total time.Duration) {
	for _, second := range *p {
		if !second.Before(from) && second.Before(until) {
			total += time.Second
		}
	}
	return total
}

func TestOnlyPausesDuringTheDownloadCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var paused pauses
		paused.sleep(time.Hour) // before the job
		p := New("node", new(disk), paused.between)
		paused.sleep(time.Second)
		p.Reach(control.Mounted, control.Mounted)
		paused.sleep(2 * time.Second)
		p.Reach(control.Complete, control.Mounted)
		paused.sleep(time.Minute)
		if start, reads := p.Work().Paused, p.Waits().Work.Paused; start != time.Second || reads != 2*time.Second {
			t.Errorf("%v until the mount, and %v after it", start, reads)
		}
	})
}

func TestWorkLeavesOutWhatTheRegistrySentLater(t *testing.T) {
	p := New("node", new(disk), neverPaused)
	p.FromRegistry.Add(100)
	before := p.Work().OriginLater
	p.Reach(control.Mounted, control.Mounted)
	p.FromRegistry.Add(900)
	if after := p.Work().OriginLater; before != 0 || after != 900 {
		t.Errorf("%d bytes before the mount, and %d after it", before, after)
	}
}
