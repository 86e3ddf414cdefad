package planner

import (
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/ztoc"
)

// How Referee judges. Too strict, and hosts that are busy for a moment lose their place, and their pieces may leave the origin twice; too lax, and one
// slow host holds up those behind it.
const (
	LookEvery = 200 * time.Millisecond // time from one look to the next

	lookLate     = 2 * LookEvery // between two looks, from which on this host is busy itself
	behindAfter  = 2 * time.Second
	behindFactor = 5
	behindLeast  = 8 * ztoc.PieceSize // bytes that most other parents must have sent
	behindDue    = 2 * behindLeast    // bytes that the parent would have sent, had it kept up with them
	behindEnd    = 0.75               // fraction sent by most parents from which neither minimum applies
	lastLeast    = 4 * time.Second    // that it needs more than others
	lastFactor   = 3
	lastTogether = 2 // and this times what all need for the rest together
	lastFew      = 8 // parents at most: many are compared well enough by their paces, and may be behind one uplink
	stuckAfter   = 4 * time.Second
	stuckTurns   = 160              // pieces that others brought meanwhile: a parent may have nothing of many trees that take turns
	stuckLast    = 4                // the same, when the others bring nothing any more
	stuckLong    = 2 * stuckAfter   // then it does not matter how many were passed over before: one that waits for it may have looked stuck, too
	stuckEver    = 25 * time.Second // and nobody brought anything
)

// A window is bytes of pieces under way, and the seconds waited for them, of the last looks: those before fade.
type window struct{ bytes, time float64 }

func (w *window) pace() float64 { return w.bytes / max(w.time, 0.001) }

// windows are what a parent is judged by: how much slower than the others, over which time. fade is what a look leaves of earlier ones, so that
// a window is LookEvery/(1-fade) long; after is how much waiting it takes.
var windows = [...]struct {
	fade   float64
	factor float64
	after  float64 // s
}{
	{0.85, 8, 0.9}, // 1.3 s
	{0.95, 4, 3},   // 4 s
}

// A Feed is what a host knows of the bytes that a parent sends it. The caller sets the first part before each look.
type Feed struct {
	Bytes  int64         // of pieces under way, since the feed began
	Waited time.Duration // for them
	Got    int64         // bytes of the feed
	Wanted int64         // bytes that the parent was asked for

	began   time.Time // set by the first look
	windows [len(windows)]window
	lastB   int64 // Bytes, Waited and Got at the last look
	lastT   time.Duration
	lastGot int64
	since   time.Time // when Got last grew
	others  int64     // bytes that had come from elsewhere by then
}

// A Referee says which parents a host is to pass over. Those that are gone, silent or below a minimum rate end their feeds by themselves; what
// is left are four kinds:
//
//   - slow: what it sends comes at less than an eighth of most others' pace for a second or so, or at less than a quarter for some seconds. Only the
//     time is counted in which a piece was under way, so a parent that waits for its own parents, or for the origin, is not slow.
//   - behind: it has brought less than a fifth of what it was asked for, in proportion to the others, when some seconds have gone. So is a parent
//     whose own link is slow: what it has it sends on at once, and it has little.
//   - last: at its pace, less than a third of the best, it needs seconds more than three times what most others need for the rest, and twice what all need
//     together. Few parents share this host's link, so that a slow one looks only a little slower than the others, and when those are done there is nobody to compare
//     it with.
//   - stuck: it says that it lives and sends nothing, while others send a lot.
//
// Bad parents are few. Where more than a third look slow it is the way to them, such as the full uplink of a rack, and others that come by the same way
// would do no better: to pass them over would have the whole image leave the origin again (make sim has such a cluster). So a host passes over no more
// than a third of the parents that it has had, but for those that bring nothing at all.
//
// A referee that does not get to look in time sits on a busy host itself: what it has measured then says more about that host than about the
// parents, and is forgotten. Like a plan it reads no clock, so simulations judge as agents do. Used by one goroutine.
type Referee struct {
	began time.Time
	base  int64 // bytes that had come by then
	last  time.Time
	late  time.Time // when a look last came late
	off   int       // parents that it had passed over
	most  int       // parents that there were at a time, with those
	best  float64   // pace of any of them, bytes per second
}

// Judge says of each feed why its parent is to be passed over, or nothing. all is the bytes that have come from anywhere.
func (r *Referee) Judge(now time.Time, all int64, feeds []*Feed) []string {
	first := r.last.IsZero()
	late := !first && now.Sub(r.last) > lookLate
	r.last = now
	if first {
		r.began, r.base = now, all
	}
	if late {
		r.late = now
	}
	var known [len(windows)][]float64 // paces of feeds that sent at least half a piece lately
	for _, p := range feeds {
		for i := range p.windows {
			w := &p.windows[i]
			if late {
				*w = window{}
				continue
			}
			w.bytes = w.bytes*windows[i].fade + float64(p.Bytes-p.lastB)
			w.time = w.time*windows[i].fade + (p.Waited - p.lastT).Seconds()
			if w.bytes >= ztoc.PieceSize/2 {
				known[i] = append(known[i], w.pace())
			}
		}
		p.lastB, p.lastT = p.Bytes, p.Waited
		if p.Bytes >= behindLeast {
			r.best = max(r.best, p.pace())
		}
		if p.began.IsZero() {
			p.began = now
		}
		if p.Got > p.lastGot || p.since.IsZero() {
			p.lastGot, p.since, p.others = p.Got, now, all-p.Got
			if first && p.Got == 0 {
				p.others = 0 // a small image may nearly be here by now
			}
		}
	}
	turns := int64(stuckTurns)
	if !slices.ContainsFunc(feeds, func(p *Feed) bool { return now.Sub(p.since) <= stuckAfter }) {
		turns = stuckLast
	}
	why := make([]string, len(feeds))
	part, bytes := mostBrought(feeds)
	r.most = max(r.most, r.off+len(feeds))
	rest, others := mostOwe(feeds, r.most-r.off-len(feeds))
	together := r.rest(now, all, feeds)
	for k, p := range feeds {
		why[k] = p.stuck(now, all, turns, now.Sub(r.late) <= stuckAfter)
		if why[k] == "" && len(feeds) > 2 && now.Sub(p.began) > behindAfter && now.Sub(r.late) > stuckAfter && p.behind(part, bytes) {
			why[k] = fmt.Sprintf("%.0f %% of the requested data, while most peers sent %.0f %% or more", 100*p.part(), 100*part)
		}
		if why[k] == "" && others && r.most <= lastFew && now.Sub(p.began) > lastLeast && now.Sub(r.late) > lastLeast &&
			p.pace() < r.best/lastFactor && p.owes() > max(lastLeast.Seconds()+lastFactor*rest, lastTogether*together) {
			why[k] = fmt.Sprintf("%.2f MB/s and %d MB remaining, while most peers need %.0f s or less", p.pace()/1e6, (p.Wanted-p.Got)/1e6, rest)
		}
		for i := range p.windows {
			if w := &p.windows[i]; why[k] == "" && len(known[i]) > 1 && w.time >= windows[i].after {
				slices.Sort(known[i])
				if most := known[i][few(len(known[i]))]; w.pace() < most/windows[i].factor {
					why[k] = fmt.Sprintf("%.2f MB/s, while most peers sent %.2f or more", w.pace()/1e6, most/1e6)
				}
			}
		}
	}
	for k, p := range feeds {
		if why[k] == "" || now.Sub(p.since) > stuckLong {
			continue
		}
		if r.off >= max(1, few(r.most)) {
			why[k] = ""
			continue
		}
		r.off++
	}
	return why
}

// pace is what a feed has sent in each second in which a piece was under way, bytes.
func (p *Feed) pace() float64 { return float64(p.Bytes) / max(p.Waited.Seconds(), 0.001) }

// owes is how long a feed is under way with what it has not brought yet, s.
func (p *Feed) owes() float64 { return float64(p.Wanted-p.Got) / max(p.pace(), 1) }

// mostOwe is how long most feeds are under way at most with what they have not brought yet, s. ended are those that have brought all. Where there is one alone,
// nothing can be said.
func mostOwe(feeds []*Feed, ended int) (rest float64, ok bool) {
	all := make([]float64, ended, ended+len(feeds))
	for _, p := range feeds {
		all = append(all, p.owes())
	}
	if len(all) < 2 {
		return 0, false
	}
	slices.Sort(all)
	return max(0, all[len(all)-1-few(len(all))]), true
}

// rest is how long all that is to come takes at the pace of all until now, s. A feed's own pace does not say that: most of the time it has nothing under way.
func (r *Referee) rest(now time.Time, all int64, feeds []*Feed) float64 {
	var bytes int64
	for _, p := range feeds {
		bytes += p.Wanted - p.Got
	}
	return float64(bytes) * now.Sub(r.began).Seconds() / float64(max(all-r.base, 1))
}

// part is how much of what it was asked for a feed has brought.
func (p *Feed) part() float64 { return float64(p.Got) / float64(max(p.Wanted, 1)) }

// behind reports whether a feed lags far behind most others, which have sent the given fraction and bytes. A shortfall
// of a few pieces is no evidence: seeds start unevenly, and each deals its pieces to its trees in turn.
func (p *Feed) behind(part float64, bytes int64) bool {
	evident := bytes >= behindLeast && part*float64(p.Wanted) >= behindDue
	return (evident || part > behindEnd) && p.part() < part/behindFactor
}

// mostBrought is how much most feeds have brought at least: as a part of what they were asked for, and in bytes.
func mostBrought(feeds []*Feed) (part float64, bytes int64) {
	if len(feeds) == 0 {
		return 0, 0
	}
	var parts []float64
	var all []int64
	for _, p := range feeds {
		parts, all = append(parts, p.part()), append(all, p.Got)
	}
	slices.Sort(parts)
	slices.Sort(all)
	return parts[few(len(parts))], all[few(len(all))]
}

// stuck says why a feed that brings nothing is to be sent off, or nothing. A busy host allows it more time.
func (p *Feed) stuck(now time.Time, all, turns int64, busy bool) string {
	idle := now.Sub(p.since)
	switch meanwhile := all - p.Got - p.others; {
	case !busy && idle > stuckAfter && meanwhile > turns*ztoc.PieceSize:
		return fmt.Sprintf("nothing for %.1f s, %d pieces from others meanwhile", idle.Seconds(), meanwhile/ztoc.PieceSize)
	case idle > stuckEver:
		return fmt.Sprintf("nothing for %.0f s", idle.Seconds())
	}
	return ""
}

// StepsBack reports whether a host is to leave its part to others, when so many of its children have passed it over: more than may be bad ones, who
// take others for slow.
func StepsBack(by, children int) bool { return by > few(children) }

// few is how many of n hosts may be bad ones.
func few(n int) int { return max(0, min((n+2)/3, n-1)) }
