package planner

import (
	"fmt"
	"math"
	"slices"
	"time"
)

// A Feed is what a node has measured of one parent's stream. The caller updates the exported fields before each review.
type Feed struct {
	Bytes  int64         // of pieces that the parent had begun to send, since the feed began
	Waited time.Duration // for those bytes: it leaves out the time that the parent waits for data itself
	Got    int64         // bytes received
	Wanted int64         // bytes requested
	Depth  int           // hops from a root to the parent, in the tree where they are fewest

	rate       float64       // bytes per second, averaged over rateWindow
	lag        time.Duration // weighted time for which it has been behind without a break
	advanced   time.Time     // when Got last grew
	elsewhere  int64         // bytes from all other sources at that time
	lastGot    int64
	lastWaited time.Duration
}

// A View is a node's own state at a review.
type View struct {
	Now          time.Time
	Received     int64   // bytes from all sources
	RegistryRate float64 // bytes per second of one registry request; 0: unknown
	Starved      bool    // the node is short of CPU, so its measurements say nothing about its parents
	Background   bool    // nobody is waiting, so the node and its parents limit their rates on purpose
	ReadsWait    bool    // programs are waiting for data. In the background, a parent that is slow to send is then left too
}

// A Referee decides which parents a node leaves, by one rule: the next source would deliver the remaining bytes much
// sooner. The next source is expected to be as fast as the best parent has been, and gains nothing before most other
// parents have finished. An only parent is compared with the registry, and so is each parent of a background download for
// which programs are waiting.
//
// The rule must hold for a while. Time counts more while the parent is sending, because it is then slow itself. Time
// that it waits for data counts less the further it is from the root, so the node next to a fault acts first and its
// descendants need not.
//
// Faulty parents are few. If more than a third look slow, the cause is the path to them, such as a rack's uplink, and
// leaving them would only fetch the image again. A node therefore leaves at most a third of its parents, apart from
// silent ones.
//
// A Referee reads no clock and does no I/O, so the simulator decides as agents do. It is used by one goroutine.
type Referee struct {
	last     time.Time // of the previous review
	left     int       // parents that it has left
	parents  int       // the most at one time, including those
	best     float64   // the highest rate of any of them
	bestPace float64   // likewise, for the data that they had ready
	received int64     // View.Received at the previous review
}

// Review returns for each feed why its parent is to be left, or "". Call it every LookEvery with the unfinished feeds.
func (r *Referee) Review(v View, feeds []*Feed) []string {
	elapsed := LookEvery
	if !r.last.IsZero() {
		elapsed = max(v.Now.Sub(r.last), time.Nanosecond)
	}
	r.last, r.parents = v.Now, max(r.parents, r.left+len(feeds))
	for _, f := range feeds {
		f.measure(v, elapsed)
		r.best = max(r.best, f.rate)
		if f.Bytes >= minElsewhere {
			r.bestPace = max(r.bestPace, float64(f.Bytes)/max(f.Waited, time.Microsecond).Seconds())
		}
	}
	nextRate := max(r.best, minNextRate)
	if v.RegistryRate > 0 { // in the end, it replaces the parent
		nextRate = min(nextRate, max(v.RegistryRate, leaveFactor*KeepUpRate))
	}
	others, timeout := r.othersNeed(v, feeds), StallTimeout
	if v.Background {
		timeout = BackgroundStallTimeout
	}
	// Without other parents that run at full speed, the registry shows what a source can deliver.
	usesRegistry, reference := r.parents == 1, v.RegistryRate
	if v.Background {
		usesRegistry = v.ReadsWait
	}
	if r.parents > 1 { // parents that share this node's link all send slowly
		reference = min(reference, r.bestPace)
	}
	// An only parent may be slow because it shares a full link. With several, the reference has allowed for that.
	mayShareLink := r.parents == 1 && outpaceFactor*float64(v.Received-r.received) >= reference*elapsed.Seconds()
	r.received = v.Received
	why := make([]string, len(feeds))
	for i, f := range feeds {
		acceptable := max(othersFactor*others, leaveFactor*f.remaining()/nextRate) + leaveGain.Seconds()
		isExcused := v.Starved || v.Background
		if usesRegistry && !mayShareLink && f.isOutpacedBy(reference) {
			acceptable, isExcused = leaveFactor*f.remaining()/v.RegistryRate+leaveGain.Seconds(), v.Starved
		}
		f.accrue(isExcused, elapsed, f.needs()/acceptable)
		switch idle := v.Now.Sub(f.advanced); {
		case idle > timeout || f.lag >= maxLag && idle > silentAfter:
			why[i] = fmt.Sprintf("nothing for %.0f s", idle.Seconds())
		case f.lag >= maxLag && r.left < max(1, few(r.parents)):
			why[i] = fmt.Sprintf("%.2f MB/s with %.1f MB remaining, far behind the other sources", f.rate/1e6, f.remaining()/1e6)
			r.left++
		}
	}
	return why
}

// othersNeed returns the seconds within which most parents will have finished.
func (r *Referee) othersNeed(v View, feeds []*Feed) float64 {
	needs := make([]float64, r.parents-r.left-len(feeds), r.parents) // of the finished ones
	for _, f := range feeds {
		needs = append(needs, f.needs())
	}
	// An only parent is compared with itself, unless it is idle while data arrives from elsewhere.
	if len(feeds) == 0 || len(needs) == 1 && v.Received-feeds[0].Got > feeds[0].elsewhere+minElsewhere {
		return 0
	}
	slices.Sort(needs)
	return needs[len(needs)-1-few(len(needs))]
}

func (f *Feed) measure(v View, elapsed time.Duration) {
	if f.lastGot == 0 && f.Got > 0 {
		f.lag = 0 // seeds start unevenly
	}
	if f.Got > f.lastGot {
		f.advanced, f.elsewhere = v.Now, v.Received-f.Got
	} else if f.advanced.IsZero() {
		f.advanced = v.Now
	}
	keep := math.Exp(-elapsed.Seconds() / rateWindow.Seconds())
	f.rate = keep*f.rate + (1-keep)*float64(f.Got-f.lastGot)/elapsed.Seconds()
	f.lastGot = f.Got
}

// accrue updates the feed's lag. excess is the time that it needs, divided by the time that is acceptable.
func (f *Feed) accrue(isExcused bool, elapsed time.Duration, excess float64) {
	sending := f.Waited - f.lastWaited
	f.lastWaited = f.Waited
	if excess <= 1 || isExcused {
		f.lag = 0
		return
	}
	f.lag += time.Duration(float64(elapsed) / (1 + depthDiscount*float64(f.Depth)))
	f.lag += time.Duration(float64(sending) * min(sendingWeight*excess*excess, maxSendingWeight))
}

// isOutpacedBy reports whether the parent is far below a rate even for the data that it has ready.
func (f *Feed) isOutpacedBy(rate float64) bool {
	return f.Waited >= LookEvery && outpaceFactor*float64(f.Bytes) < rate*f.Waited.Seconds()
}

func (f *Feed) remaining() float64 { return float64(max(0, f.Wanted-f.Got)) }

// needs returns the seconds that the rest takes at the current rate.
func (f *Feed) needs() float64 { return f.remaining() / max(f.rate, 1) }

// StepsBack reports whether a node stops seeding when so many of its children have left it as slow. It takes more of
// them than may be faulty, because a slow child finds every parent slow.
func StepsBack(by, children int) bool { return by > few(children) }

// few is how many of n nodes may be faulty.
func few(n int) int { return max(0, min((n+2)/3, n-1)) }
