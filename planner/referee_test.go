package planner

import (
	"testing"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

// review has r review a node that counts as starved when the review is late.
func review(r *Referee, now time.Time, received int64, feeds []*Feed) []string {
	isLate := !r.last.IsZero() && now.Sub(r.last) > 2*LookEvery
	return r.Review(View{Now: now, Received: received, Starved: isLate}, feeds)
}

// TestReferee plays feeds of given paces, in MB/s, and looks at who is sent off, and when.
func TestReferee(t *testing.T) {
	steady := func(rates ...float64) func(time.Duration) []float64 {
		return func(time.Duration) []float64 { return rates }
	}
	// moment has the first of six feeds at a sixth of the others' pace for a while.
	moment := func(d time.Duration) func(time.Duration) []float64 {
		return func(at time.Duration) []float64 {
			if at > 2*time.Second && at < 2*time.Second+d {
				return []float64{1, 6, 6, 6, 6, 6}
			}
			return []float64{6, 6, 6, 6, 6, 6}
		}
	}
	// small is an image of which all is here at the first look, but for what a silent parent has.
	small := func(at time.Duration) []float64 {
		if at > LookEvery {
			return []float64{-1e-9, 1e-9, 1e-9, 1e-9}
		}
		return []float64{-1e-9, 10, 10, 10}
	}
	for _, c := range []struct {
		name        string
		rates       func(at time.Duration) []float64
		look        time.Duration // between looks
		after, most time.Duration // the first feed is sent off between these; 0: never
	}{
		{"all alike", steady(6, 5, 7, 6, 6), LookEvery, 0, 0},
		{"half", steady(3, 6, 6, 6, 6), LookEvery, 0, 0},
		{"a tenth", steady(0.6, 6, 6, 6, 6), LookEvery, 0, 2 * time.Second},
		{"a sixth", steady(1, 6, 6, 6, 6), LookEvery, 2 * time.Second, 8 * time.Second},
		{"a sixth, for a moment", moment(1500 * time.Millisecond), LookEvery, 0, 0},
		{"a sixth, for long", moment(time.Minute), LookEvery, 4 * time.Second, 12 * time.Second},
		{"a tenth, seen from a busy host", steady(0.6, 6, 6, 6, 6), 3 * LookEvery, 0, 0},
		{"brings little", steady(-0.3, 3, 3, 3, 3), LookEvery, 2 * time.Second, 4 * time.Second},
		{"brings half", steady(-1.5, 3, 3, 3, 3), LookEvery, 0, 0},
		{"one of two", steady(0.3, 6), LookEvery, 0, 2 * time.Second},
		{"two of six", steady(0.6, 0.6, 6, 6, 6, 6), LookEvery, 0, 2 * time.Second},
		{"half of them behind a full uplink", steady(0.3, 0.3, 0.4, 6, 6, 6), LookEvery, 0, 0},
		{"alone", steady(0.1), LookEvery, 0, 0},
		{"silent, and all else is here", small, LookEvery, 4 * time.Second, 5 * time.Second},
		{"silent, seen from a busy host", steady(-1e-9, 10, 10, 10), 3 * LookEvery, 0, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			var r Referee
			feeds := make([]*Feed, len(c.rates(0)))
			for i := range feeds {
				feeds[i] = &Feed{}
			}
			begin := time.Now()
			for at := c.look; at < 20*time.Second; at += c.look {
				var all int64
				rates := c.rates(at)
				for i, rate := range rates {
					if rate < 0 { // brings little, and what it brings at full pace
						feeds[i].Bytes += int64(-rate * 1e6 * c.look.Seconds())
						feeds[i].Got, feeds[i].Wanted = feeds[i].Bytes, 40e6
						feeds[i].Waited += time.Duration(-rate / 6 * float64(c.look))
						continue
					}
					feeds[i].Wanted = 40e6
					feeds[i].Bytes += int64(rate * 1e6 * c.look.Seconds())
					feeds[i].Got, feeds[i].Waited = feeds[i].Bytes, feeds[i].Waited+c.look
					all += feeds[i].Got
				}
				for i, why := range review(&r, begin.Add(at), all, feeds) {
					if why == "" {
						continue
					}
					if rates[i] >= rates[len(rates)-1] || c.most == 0 || at < c.after || at > c.most {
						t.Fatalf("feed %d after %v: %s", i, at, why)
					}
					return
				}
			}
			if c.most > 0 {
				t.Error("the slow one stays")
			}
		})
	}
}

// TestSilentBehindAnother: of three parents the first is passed over because it waits for the second, which is silent. That one follows soon.
func TestSilentBehindAnother(t *testing.T) {
	var r Referee
	first, silent, good := &Feed{Wanted: 40e6}, &Feed{Wanted: 40e6}, &Feed{Wanted: 40e6}
	feeds := []*Feed{first, good}
	begin := time.Now()
	for at := LookEvery; at < 20*time.Second; at += LookEvery {
		good.Bytes += int64(6e6 * LookEvery.Seconds())
		good.Got, good.Waited = good.Bytes, good.Waited+LookEvery
		for i, why := range review(&r, begin.Add(at), good.Got, feeds) {
			if why == "" {
				continue
			}
			switch feeds[i] {
			case first:
				feeds = []*Feed{silent, good}
			case silent:
				if at > 15*time.Second {
					t.Errorf("after %v: %s", at, why)
				}
				return
			default:
				t.Fatalf("after %v: %s", at, why)
			}
		}
	}
	t.Error("the silent one stays")
}

// TestFullLink: seven parents share this host's link. Six send in bursts, one all the time, since its own link is full. None is slow.
func TestFullLink(t *testing.T) {
	var r Referee
	var feeds []*Feed
	for range 7 {
		feeds = append(feeds, &Feed{Wanted: 25e6})
	}
	begin := time.Now()
	for at := LookEvery; at < 20*time.Second; at += LookEvery {
		var all int64
		for i, p := range feeds {
			p.Bytes = min(p.Wanted, p.Bytes+int64(0.9e6*LookEvery.Seconds()))
			p.Got = p.Bytes
			all += p.Got
			if i == 0 {
				p.Waited += LookEvery
			} else {
				p.Waited += LookEvery / 4
			}
		}
		for i, why := range review(&r, begin.Add(at), all, feeds) {
			if why != "" {
				t.Fatalf("feed %d after %v: %s", i, at, why)
			}
		}
	}
}

// TestSmallShare: one of 15 parents was asked for seven pieces. It may start seconds late, but not hold up the end.
func TestSmallShare(t *testing.T) {
	const took = 6 * time.Second // for every parent's share
	for _, c := range []struct {
		name     string
		sent     func(at time.Duration) float64 // fraction of the small share
		excluded bool
	}{
		{"starts late", func(at time.Duration) float64 { return max(0, (at-3*time.Second).Seconds()/took.Seconds()) }, false},
		{"trickles", func(at time.Duration) float64 { return at.Seconds() / took.Seconds() / 10 }, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			var r Referee
			feeds := []*Feed{{Wanted: 7 * ztoc.PieceSize}}
			for range 14 {
				feeds = append(feeds, &Feed{Wanted: 10e6})
			}
			begin := time.Now()
			for at := LookEvery; at < took; at += LookEvery {
				feeds[0].Got = int64(c.sent(at) * float64(feeds[0].Wanted))
				all := feeds[0].Got
				for _, p := range feeds[1:] {
					p.Got = int64(at.Seconds() / took.Seconds() * float64(p.Wanted))
					all += p.Got
				}
				for i, why := range review(&r, begin.Add(at), all, feeds) {
					if why == "" {
						continue
					}
					if i != 0 || !c.excluded {
						t.Errorf("feed %d after %v: %s", i, at, why)
					}
					return
				}
			}
			if c.excluded {
				t.Error("the slow parent was not excluded")
			}
		})
	}
}

// leftAfter returns when a parent with a rate is left beside four with 100 MB/s, or 0 if it stays for two minutes.
func leftAfter(v View, rate float64, depth int) time.Duration {
	var r Referee
	feeds := []*Feed{{Wanted: 4e9, Depth: depth}, {Wanted: 4e9}, {Wanted: 4e9}, {Wanted: 4e9}, {Wanted: 4e9}}
	for at := LookEvery; at < 2*time.Minute; at += LookEvery {
		for _, f := range feeds {
			f.Got = min(f.Wanted, int64(100e6*at.Seconds()))
		}
		feeds[0].Got, v.Now = int64(rate*at.Seconds()), time.Unix(0, 0).Add(at)
		if r.Review(v, feeds)[0] != "" {
			return at
		}
	}
	return 0
}

func TestReviewDependsOnView(t *testing.T) {
	for name, c := range map[string]struct {
		view        View
		rate        float64
		depth       int
		after, most time.Duration // 0: never
	}{
		"slow":                     {View{}, 10e6, 0, maxLag, maxLag + time.Second},
		"slow, far from the root":  {View{}, 10e6, 4, 2 * maxLag, 2*maxLag + time.Second},
		"slower than the registry": {View{RegistryRate: 60e6}, 10e6, 0, maxLag, maxLag + time.Second},
		"keeps up with it":         {View{RegistryRate: 15e6}, 10e6, 0, 0, 0},
		"silent, slow registry":    {View{RegistryRate: 1e5}, 0, 0, maxLag, maxLag + time.Second},
		"starved":                  {View{Starved: true}, 1e3, 0, 0, 0},
		"starved, silent":          {View{Starved: true}, 0, 0, StallTimeout, StallTimeout + time.Second},
		"background":               {View{Background: true}, 1e3, 0, 0, 0},
		"background, silent":       {View{Background: true}, 0, 0, BackgroundStallTimeout, BackgroundStallTimeout + time.Second},
	} {
		if got := leftAfter(c.view, c.rate, c.depth); got < c.after || got > c.most {
			t.Errorf("%s: left after %v, want between %v and %v", name, got, c.after, c.most)
		}
	}
}

func TestSilentOnlyParentIsLeftWhileOtherDataArrives(t *testing.T) {
	for elsewhere, want := range map[int64]bool{0: false, 10e6: true} {
		var r Referee
		feeds, left := []*Feed{{Wanted: 1e6}}, false
		for at := LookEvery; at < StallTimeout && !left; at += LookEvery {
			left = review(&r, time.Unix(0, 0).Add(at), elsewhere, feeds)[0] != ""
		}
		if left != want {
			t.Errorf("with %d bytes from elsewhere: left %v", elsewhere, left)
		}
	}
}

// Each parent sends at the given rate, with 1 GB left. A parent that is rate-limited receives as slowly, but sends what it has at once.
// View.Received stands for the bytes per second from other sources.
func TestRegistryIsTheComparisonWhereNoParentIs(t *testing.T) {
	for name, c := range map[string]struct {
		view        View
		rates       []float64
		rateLimited bool
		want        bool
	}{
		"only parent":                 {View{RegistryRate: 100e6}, []float64{1e6}, false, true},
		"only parent, a bit slower":   {View{RegistryRate: 100e6}, []float64{50e6}, false, false},
		"only parent, own link":       {View{RegistryRate: 1e6}, []float64{1e6}, false, false},
		"only parent, on a full link": {View{RegistryRate: 100e6, Received: 50e6}, []float64{1e6}, false, false},
		"only parent, starved":        {View{RegistryRate: 100e6, Starved: true}, []float64{1e6}, false, false},
		"background":                  {View{RegistryRate: 100e6, Background: true}, []float64{1e6, 50e6}, false, false},
		"background with reads":       {View{RegistryRate: 100e6, Background: true, ReadsWait: true}, []float64{1e6, 50e6}, false, true},
		"parents on one full link":    {View{RegistryRate: 100e6, Background: true, ReadsWait: true}, []float64{9e6, 20e6, 20e6, 20e6, 20e6}, false, false},
		"rate-limited, despite reads": {View{RegistryRate: 100e6, Background: true, ReadsWait: true}, []float64{1e6, 50e6}, true, false},
	} {
		var r Referee
		var feeds []*Feed
		for range c.rates {
			feeds = append(feeds, &Feed{Wanted: 1e9})
		}
		left := false
		for at := LookEvery; at < 3*time.Second && !left; at += LookEvery {
			for i, f := range feeds {
				f.Got = int64(c.rates[i] * at.Seconds())
				f.Bytes, f.Waited = f.Got, at
				if c.rateLimited {
					f.Waited = at / 100
				}
			}
			v := c.view
			v.Now, v.Received = time.Unix(0, 0).Add(at), int64(float64(c.view.Received)*at.Seconds())
			for _, f := range feeds {
				v.Received += f.Got
			}
			left = r.Review(v, feeds)[0] != ""
		}
		if left != c.want {
			t.Errorf("%s: left is %v", name, left)
		}
	}
}
