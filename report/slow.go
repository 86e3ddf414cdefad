package report

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/costmodel"
)

// SlowAbove is how many times the median host's time a slow host takes: what 1 to 2 of 100 hosts of the study are beyond.
const SlowAbove = 1.18

// slowLeast is by how many seconds a host has to be slower besides: below, it is noise.
const slowLeast = 0.25

// minFetched is the bytes of a probe or an index, which do not show the speed of an origin.
const minFetched = 64 << 10

// A Cause is why a host was slow.
type Cause string

// The causes.
const (
	CauseParent  Cause = "late parent" // it waited for hosts that it passed over then
	CauseDisk    Cause = "disk"
	CauseOrigin  Cause = "origin"
	CauseLink    Cause = "link"
	CauseCPU     Cause = "CPU"
	CauseUnknown Cause = "not known"

	causeAgent Cause = "agent"
)

// A Slow is a host that was slow.
type Slow struct {
	Host   string  `json:"host"`
	Factor float64 `json:"factor"` // of the median host's time
	More   float64 `json:"more"`   // seconds than the median host
	Cause  Cause   `json:"cause"`
	Why    string  `json:"why"` // with numbers, for people
	Remedy string  `json:"remedy,omitempty"`
	Always bool    `json:"always"`
}

// medians are the median duration and the median end of a stage's hosts.
type medians struct{ took, end float64 }

func medianOf(hosts []Host) medians {
	var took, end []float64
	for _, h := range hosts {
		took, end = append(took, h.Took), append(end, h.end())
	}
	return medians{costmodel.Quantile(took, 0.5), costmodel.Quantile(end, 0.5)}
}

// exceededBy reports whether h was slow. A host that began early and was ready with the rest has delayed nobody.
func (m medians) exceededBy(h Host) bool {
	return m.took > 0 && h.Took > SlowAbove*m.took && h.Took-m.took >= slowLeast && h.end()-m.end >= slowLeast/2
}

// untilReady returns hosts without the failovers that came too late to delay their start.
func untilReady(hosts []Host) []Host {
	hosts = slices.Clone(hosts)
	for i, h := range hosts {
		hosts[i].Late = slices.DeleteFunc(slices.Clone(h.Late), func(l control.LatePeer) bool { return l.AfterReady })
	}
	return hosts
}

// slowHosts finds slow hosts and what stands out of their work.
func slowHosts(r *Report, by route) []Slow {
	// A node that has run no task did not wait, and would make the others look slow.
	all := slices.DeleteFunc(untilReady(r.done()), func(h Host) bool { return h.Took == 0 })
	for i, h := range all { // a node that came early is not slow
		all[i].Start, all[i].Took = h.Start+h.rendezvous, h.Took-h.rendezvous
	}
	if r.Asked == podsRunning { // a pod's time includes its init containers
		for i := range all {
			all[i].Took = all[i].StartWait
		}
	}
	out := []Slow{}
	if len(all) < 2 {
		return out
	}
	mid, typical, byName := middle(all), medianOf(all), map[string]Host{}
	for _, h := range all {
		byName[h.Host] = h
	}
	for _, h := range all {
		more := h.Took - typical.took
		if !typical.exceededBy(h) {
			continue
		}
		s := Slow{Host: h.Host, Factor: h.Took / typical.took, More: more, Always: h.Earlier.Always()}
		if s.Cause, s.Why = why(h, byName, mid, more, originOf(r.Image), by.downloader()); s.Cause == CauseUnknown {
			s.Why += lostIn(h, all)
		}
		s.Remedy = by.aboutNode(s.Cause, s.Host)
		if s.Cause == CauseOrigin {
			s.Remedy = slowSourceRemedy(originOf(r.Image)) + "; if it is always this node, tell the administrator"
		}
		out = append(out, s)
	}
	slices.SortFunc(out, func(a, b Slow) int { return cmp.Or(-cmp.Compare(a.Factor, b.Factor), cmp.Compare(a.Host, b.Host)) })
	return out
}

// A worked is what of a host's time can be told apart: seconds, and bytes per second.
type worked struct {
	late, write, origin float64
	paused, request     float64
	writes, origins     float64
	meanPace, pace      float64 // from all peers; pace is that of a faster one, if there is one
	busy                float64
}

// werePeersAsSlow reports whether data came not much faster from peers than from the origin.
func (w worked) werePeersAsSlow() bool { return w.meanPace > 0 && w.meanPace < faster*w.origins }

// fetched returns the bytes that the origin sent in the time that h.Work covers.
func (h Host) fetched() int64 { return max(h.Bytes.Origin-h.Work.OriginLater, 0) }

func workOf(h Host) worked {
	w := worked{
		write: onDisk(h.Work), origin: h.Work.Origin.Seconds(), busy: h.Work.Busy, paused: h.Work.Paused.Seconds(), request: h.request,
		writes: rate(h.Work.Written, h.Work.Write.Seconds()), origins: rate(h.fetched(), h.Work.Origin.Seconds()), meanPace: rate(h.Work.Paced, h.Work.Peer.Seconds()),
	}
	if w.meanPace > 0 { // one slow sender lowers the mean rate, but a fast one shows what the host's own link can carry
		w.pace = max(w.meanPace, h.Work.SlowestPeer.OthersRate)
	}
	for _, l := range h.Late {
		w.late += l.Waited.Seconds()
	}
	return w
}

// onDisk returns the seconds that writes have waited for a disk. On a busy node, moderately slow ones may have waited for a CPU.
func onDisk(w control.Work) float64 {
	if w.Busy >= busyHost && rate(w.Written, w.Write.Seconds()) > slowestIndexing {
		return 0
	}
	return w.Write.Seconds()
}

func rate(bytes int64, seconds float64) float64 {
	if seconds <= 0 {
		return 0
	}
	return float64(bytes) / seconds
}

// middle is the median of all hosts in each respect.
func middle(all []Host) worked {
	of := func(f func(worked) float64) float64 {
		var v []float64
		for _, h := range all {
			if x := f(workOf(h)); x > 0 {
				v = append(v, x)
			}
		}
		if len(v) == 0 {
			return 0
		}
		return costmodel.Quantile(v, 0.5)
	}
	// Rates are compared with those that had any; times with all.
	time := func(f func(worked) float64) float64 {
		var v []float64
		for _, h := range all {
			v = append(v, f(workOf(h)))
		}
		return costmodel.Quantile(v, 0.5)
	}
	return worked{
		late: time(func(w worked) float64 { return w.late }), write: time(func(w worked) float64 { return w.write }),
		origin: time(func(w worked) float64 { return w.origin }), busy: time(func(w worked) float64 { return w.busy }),
		paused: time(func(w worked) float64 { return w.paused }), request: time(func(w worked) float64 { return w.request }),
		writes: of(func(w worked) float64 { return w.writes }), origins: of(func(w worked) float64 { return w.origins }), pace: of(func(w worked) float64 { return w.pace }),
		meanPace: of(func(w worked) float64 { return w.meanPace }),
	}
}

// What counts as outstanding.
const (
	enough   = 0.5  // of the time that a host took longer, that a cause explains
	lower    = 0.75 // of the others' rate
	faster   = 4    // times the pace from peers, at which data from the origin proves that the link was not the limit
	busyHost = 0.9  // share of the processors
	busyMore = 1.25 // times the median host's share
)

// why names what explains most of the time that a host took longer.
//
//   - Times (late parents, writing, waiting for the origin) explain what they are above the median host's, where their rate is lower too.
//     Writing and waiting happen many at once, so a time is believed up to what the host took longer.
//   - A low pace of pieces that were on their way, from all parents together and from each, is the host's own link, unless its processors were busy.
//   - A parent that was late because it waited for the origin is not to blame.
func why(h Host, hosts map[string]Host, mid worked, more float64, source, downloader string) (Cause, string) {
	w := workOf(h)
	type found struct {
		cause Cause
		share float64
		text  string
	}
	if w.paused-mid.paused >= enough*more { // whatever it was doing then looks slow
		return causeAgent, fmt.Sprintf("its %s did not run for %.1f s%s", downloader, w.paused, aboutPause(h.Work))
	}
	var list []found
	if s := w.late - mid.late; s > 0 && len(h.Late) > 0 {
		l := slices.MaxFunc(h.Late, func(a, b control.LatePeer) int { return cmp.Compare(a.Waited, b.Waited) })
		list = append(list, found{causeAtParent(hosts[l.Host], mid, l.Waited.Seconds()), s, fmt.Sprintf("waited %.1f s for peers before failing over, most for %s: %s", w.late, l.Host, l.Why)})
	}
	writesSlowly := mid.writes == 0 || w.writes < lower*mid.writes
	if s := w.write - mid.write; s > 0 && writesSlowly {
		text := fmt.Sprintf("its disk took %s, the median node's %s; its CPUs waited %.0f %% of the time for disks", mbs(w.writes), mbs(mid.writes), 100*h.Work.IOWait)
		if s >= lower*more { // a node that cannot write does not receive either, from any source
			return CauseDisk, text
		}
		list = append(list, found{CauseDisk, s, text})
	}
	onLink := lostOnLink(h, mid)
	fetchesSlowly := mid.origins == 0 || w.origins <= lower*mid.origins || mid.origin == 0
	mayBeLink := onLink >= enough*more || w.werePeersAsSlow() // a slow link slows the origin too
	if s := w.origin - mid.origin; s > 0 && h.fetched() > minFetched && fetchesSlowly && !mayBeLink {
		list = append(list, found{CauseOrigin, s, fmt.Sprintf("waited %.1f s for %.1f MB from the %s (%s), unless its own link or disk was slow", w.origin, float64(h.fetched())/1e6, source, mbs(w.origins))})
	}
	wasMeasured := w.request-mid.request < enough*more // an agent measures from the request's arrival
	cpu := wasMeasured && w.busy >= busyHost && w.busy >= busyMore*mid.busy
	if onLink > 0 && !cpu { // it comes first, because all parents look late over a slow link
		list = slices.Insert(list, 0, found{CauseLink, onLink, fmt.Sprintf("it received up to %s from its peers, and the median node %s", mbs(w.pace), mbs(usualPace(h, mid)))})
	}
	if len(list) > 0 {
		best := slices.MaxFunc(list, func(a, b found) int { return cmp.Compare(min(a.share, more), min(b.share, more)) })
		if best.share >= enough*more {
			return best.cause, best.text
		}
	}
	if cpu {
		return CauseCPU, fmt.Sprintf("its CPUs were busy %.0f %% of the time, the median node's %.0f %%", 100*w.busy, 100*mid.busy)
	}
	return CauseUnknown, "unexplained, since nothing that was measured stands out"
}

// lostOnLink returns the seconds that a host lost because data reached it more slowly than the median host, whatever the source.
func lostOnLink(h Host, mid worked) float64 {
	w, usual := workOf(h), usualPace(h, mid)
	hasOnlySlowPeers := h.readsFiles && h.Work.SlowestPeer.OthersRate > 0 // a fast file system says nothing about the link to them
	isClearedByOrigin := w.origins > faster*w.pace && !hasOnlySlowPeers
	carried := w.pace
	if !h.readsFiles && h.Work.Origin > 0 { // the origin's data may have taken a part of the link meanwhile
		carried = max(carried, rate(h.Work.Paced+h.fetched(), max(h.Work.Peer, h.Work.Origin).Seconds()))
	}
	if w.pace == 0 || carried >= lower*usual || isClearedByOrigin {
		return 0
	}
	return float64(h.Work.Paced) * (1/w.pace - 1/usual)
}

// usualPace returns the rate that a host's own is compared with. A host with one parent has had no chance to show a faster rate.
func usualPace(h Host, mid worked) float64 {
	if h.Work.SlowestPeer.OthersRate == 0 {
		return mid.meanPace
	}
	return mid.pace
}

// causeAtParent returns why a parent has kept a host waiting for some seconds, if its own record says so.
func causeAtParent(parent Host, mid worked, seconds float64) Cause {
	w := workOf(parent)
	isOwnFault := max(w.write, w.paused) >= enough*seconds || lostOnLink(parent, mid) >= enough*seconds
	if !isOwnFault && w.origin > enough*seconds {
		return CauseOrigin
	}
	return CauseParent
}

// lostIn says on the way to which phase a host lost most against the median host.
func lostIn(h Host, all []Host) string {
	// took is the time between the phase before and this one, where a host has both in this order.
	took := func(h Host, p string) (float64, bool) {
		end, ok := h.Phases[p]
		from := h.Start
		for _, q := range Phases {
			if t, has := h.Phases[q]; has && t < end {
				from = max(from, t)
			}
		}
		return end - from, ok
	}
	most, where := 0.01, "" // less would be printed as 0
	for _, p := range Phases {
		mine, ok := took(h, p)
		var others []float64
		for _, o := range all {
			if t, ok := took(o, p); ok {
				others = append(others, t)
			}
		}
		if lost := mine - costmodel.Quantile(others, 0.5); ok && lost > most && h.Phases[p] <= h.end()+1e-6 {
			most, where = lost, p
		}
	}
	if where == "" {
		return ""
	}
	return fmt.Sprintf("; %.2f s of it were lost before %q", most, where)
}

func mbs(rate float64) string {
	if rate >= 100e6 {
		return fmt.Sprintf("%.0f MB/s", rate/1e6)
	}
	return fmt.Sprintf("%.3g MB/s", rate/1e6)
}
