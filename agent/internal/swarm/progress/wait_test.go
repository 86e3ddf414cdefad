package progress

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/internal/stopwatch"
)

// The prolog stops waiting after 10 s. Until its step, the script does other work.
func TestStepTakesOverFromProlog(t *testing.T) {
	const s = time.Second
	for _, row := range []struct{ step, ready, want time.Duration }{
		{12 * s, 15 * s, 13*s - time.Millisecond},
		{12 * s, 11 * s, 10 * s},
		{20 * s, 25 * s, 15*s - time.Millisecond},
		{20 * s, 11 * s, 10 * s},
		{10 * s, 8 * s, 8 * s},
	} {
		synctest.Test(t, func(t *testing.T) {
			p, metric := New("node", new(disk), neverPaused), new(telemetry.Waiting)
			time.AfterFunc(row.ready, func() { p.Reach(control.Mounted, control.Mounted) })
			time.AfterFunc(10*s, p.BeginWait(metric, "", 0))
			time.Sleep(row.step + time.Millisecond)
			end := p.BeginWait(metric, "0", 0)
			time.Sleep(time.Minute)
			end()
			w, _ := p.StartWait()
			got := total(w.Spans)
			if got != row.want {
				t.Errorf("%+v: %v", row, w.Spans)
			}
		})
	}
}

func TestProgramsBetweenStepsAreNoWait(t *testing.T) {
	for _, first := range []string{"", "0"} {
		synctest.Test(t, func(t *testing.T) {
			p, metric := New("node", new(disk), neverPaused), new(telemetry.Waiting)
			for _, step := range []string{first, "1", "2", "3"} {
				end := p.BeginWait(metric, step, 0)
				time.Sleep(time.Second)
				end()
				if step != "" {
					time.Sleep(2 * time.Second)
				}
			}
			w, _ := p.StartWait()
			got := total(w.Spans)
			if got != 4*time.Second {
				t.Errorf("first step %q: %v", first, w.Spans)
			}
		})
	}
}

// The first step waits 1 s for the image. Each later one waits for its credential helper, and then finds the image ready.
func TestLaterStepsAddTheirOwnWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, metric := New("node", new(disk), neverPaused), new(telemetry.Waiting)
		time.AfterFunc(time.Second, func() { p.Reach(control.Mounted, control.Mounted) })
		for _, helper := range []time.Duration{0, 3 * time.Second, time.Millisecond, 2 * time.Second} {
			time.Sleep(helper)
			end := p.BeginWait(metric, "0", helper)
			p.AddLaterWait(metric, control.PartLaterStep, helper, helper)
			time.Sleep(time.Minute)
			end()
		}
		w, _ := p.StartWait()
		got := total(w.Spans)
		if got != 6*time.Second || w.LaterHelper != 5*time.Second {
			t.Errorf("%v in helpers, and spans %v", w.LaterHelper, w.Spans)
		}
	})
}

func total(spans []control.Phase) (sum time.Duration) {
	for _, span := range spans {
		sum += span.End - span.Start
	}
	return sum
}

// The registry is silent for 6 s, and reads wait for 6 s.
func TestDowntimeCountsOnlyIfReadsWaitedForIt(t *testing.T) {
	for later, want := range map[time.Duration]time.Duration{0: 6 * time.Second, time.Minute: time.Second} {
		synctest.Test(t, func(t *testing.T) {
			p, metric := New("node", new(disk), neverPaused), new(telemetry.Waiting)
			p.Reach(control.Mounted, control.Mounted)
			time.AfterFunc(6*time.Second, func() { p.RegistrySilent.End(p.Began) })
			time.Sleep(later + time.Millisecond)
			for range 6 {
				time.Sleep(time.Second)
				p.AddReadWait(metric, time.Second, time.Now())
			}
			if w, _ := p.StartWait(); w.Downtime != want {
				t.Errorf("reads began after %v: %v of downtime", later, w.Downtime)
			}
		})
	}
}

// The registry is silent for a minute of a prefetch. The job then waits for 5 s, and a later step for 5 s more.
func TestDowntimeOfAPrefetchIsNotTheJobs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, metric := New("node", new(disk), neverPaused), new(telemetry.Waiting)
		time.Sleep(time.Minute)
		p.RegistrySilent.End(p.Began)
		for _, ready := range []control.Ready{control.Mounted, control.Complete} {
			p.Update(func(s *control.HostState) { s.Phase = "fetch" })
			end := p.BeginWait(metric, "0", 0)
			time.Sleep(5 * time.Second)
			during, _ := p.StartWait()
			p.Reach(ready, ready)
			end()
			if after, _ := p.StartWait(); during.Downtime != 0 || after.Downtime != 0 {
				t.Errorf("%s: %v of downtime, and then %v", ready, during.Downtime, after.Downtime)
			}
		}
	})
}

// The download goes on after the reads. Their last report arrives only after the second pause.
func TestWhatSlowsAfterTheReadsDoesNotExplainThem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var paused pauses
		p := New("node", new(disk), paused.between)
		p.Reach(control.Mounted, control.Mounted)
		time.Sleep(2 * time.Second)
		paused.sleep(3 * time.Second)
		p.PeerPace.add(1000, time.Second)
		ended := time.Now()
		paused.sleep(7 * time.Second)
		p.AddReadWait(new(telemetry.Waiting), 5*time.Second, ended)
		time.Sleep(40 * time.Second)
		paused.sleep(20 * time.Second)
		p.PeerPace.add(1000, 30*time.Second)
		if w := p.Waits().Work; w.Paused != 3*time.Second || w.Peer != time.Second || w.Paced != 1000 {
			t.Errorf("%+v", w)
		}

		p.AddReadWait(new(telemetry.Waiting), 30*time.Second, time.Now())
		time.Sleep(time.Minute)
		p.PeerPace.add(1000, time.Minute)
		if w := p.Waits().Work; w.Peer != 91*time.Second || w.Paced != 3000 {
			t.Errorf("after peers have delayed reads: %+v", w)
		}
	})
}

// Reads wait from second 10 to 16. A mount reports each second of that, but not while the agent is paused.
func TestOnlyAFaultDuringTheReadsExplainsThem(t *testing.T) {
	const s = time.Second
	// The first report cannot tell when the node has waited for peers.
	for from, want := range map[int]control.Work{2: {Peer: s, Paced: 1000}, 11: {Paused: 4 * s, Peer: 4 * s, Paced: 4000}} {
		synctest.Test(t, func(t *testing.T) {
			var paused pauses
			p := New("node", new(disk), paused.between)
			p.Reach(control.Mounted, control.Mounted)
			var unreported []time.Time
			for second := range 16 {
				time.Sleep(s)
				if second >= 10 {
					unreported = append(unreported, time.Now())
				}
				if second >= from && second < from+4 {
					paused = append(paused, time.Now().Add(-s))
					p.PeerPace.add(1000, s)
					continue
				}
				for _, ended := range unreported {
					p.AddReadWait(new(telemetry.Waiting), s, ended)
				}
				unreported = nil
			}
			if w := p.Waits().Work; w.Paused != want.Paused || w.Peer != want.Peer || w.Paced != want.Paced {
				t.Errorf("a fault from second %d: %+v", from, w)
			}
		})
	}
}

// An agent that continues may get the reports that it has held up before it notices its pause.
func TestPauseThatIsNoticedAfterTheReports(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var noticed, unnoticed pauses
		p := New("node", new(disk), noticed.between)
		p.Reach(control.Mounted, control.Mounted)
		for range 2 * keptReadPeriods {
			noticed.sleep(time.Second)
			p.AddReadWait(new(telemetry.Waiting), time.Second, time.Now())
			noticed.sleep(time.Second) // no read waits
		}
		unnoticed.sleep(10 * time.Second)
		p.AddReadWait(new(telemetry.Waiting), 10*time.Second, time.Now())
		noticed = append(noticed, unnoticed...)
		if got := p.Waits().Work.Paused; got != (2*keptReadPeriods+10)*time.Second {
			t.Errorf("the reads have waited %v for a paused agent", got)
		}
		w, _ := p.StartWait()
		if last := (control.Phase{Start: 62 * time.Second, End: 63 * time.Second}); len(w.Reads) != 32 || w.Reads[31] != last {
			t.Errorf("the record has the periods %v", w.Reads)
		}
	})
}

func TestPartsOfALongReadWaitFormOnePeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := New("node", new(disk), neverPaused)
		for range 100 {
			time.Sleep(time.Second + time.Microsecond)
			p.AddReadWait(new(telemetry.Waiting), time.Second, time.Now())
		}
		if w, _ := p.StartWait(); len(w.Reads) != 1 || w.Reads[0].End < 100*time.Second {
			t.Errorf("%v", w.Reads)
		}
	})
}

type disk struct {
	stopwatch.Timeline
	written int64
}

func (d *disk) Written() (time.Duration, int64)                    { return d.Elapsed(), d.written }
func (d *disk) WritingBetween(from, until time.Time) time.Duration { return d.Between(from, until) }

// The stalled disk also blocks the mount, which then reports several waits at once.
func TestOnlyWritesDuringTheReadsExplainThem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache, metric := new(disk), new(telemetry.Waiting)
		stall := func(d time.Duration) {
			cache.Start()
			time.Sleep(d)
			cache.Stop()
		}
		p := New("node", cache, neverPaused)
		p.Reach(control.Mounted, control.Mounted)
		stall(5 * time.Second)
		time.Sleep(3 * time.Second)
		first := time.Now()
		stall(12 * time.Second)
		second := time.Now()
		stall(7 * time.Second)
		p.AddReadWait(metric, time.Second, first)
		p.AddReadWait(metric, 12*time.Second, second)
		if got := p.Waits().Work.Write; (got - 12*time.Second).Abs() > time.Millisecond {
			t.Errorf("the reads have waited %v for writes", got)
		}
	})
}

// The agent does not run from 1 s to 4 s, and from 6 s to 8 s. The image is resolved after 5 s.
func TestPausesBeforeTheImageIsResolvedAreKeptApart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		tracker := New("n1", new(disk), func(_, until time.Time) time.Duration {
			d := until.Sub(began)
			return min(max(d-time.Second, 0), 3*time.Second) + min(max(d-6*time.Second, 0), 2*time.Second)
		})
		time.Sleep(5 * time.Second)
		tracker.Event(control.PointResolved, 0)
		time.Sleep(5 * time.Second)
		if w := tracker.Work(); w.Paused != 5*time.Second || w.PausedResolving != 3*time.Second {
			t.Errorf("%+v", w)
		}
	})
}
