package report

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// bottleneck returns what a transfer has measurably waited for.
func (e explainer) bottleneck(seconds float64) (_ Delay, found bool) {
	writer := slices.MaxFunc(e.run, func(a, b *visit) int { return cmp.Compare(onDisk(a.Work), onDisk(b.Work)) })
	behindLink := slowLink(e.r.Hosts, seconds)
	fetcher, isFetcherSlow := slowSoleFetcher(e.r.Hosts, seconds)
	allLinks, sender := areLinksSlow(e.r.Hosts, seconds), slowSender(untilReady(e.r.Hosts), seconds)
	isDiskSlow, mayBeLinks := onDisk(writer.Work) >= enough*seconds, sender != "" || allLinks || isFetcherSlow
	fetchingBesideDisk := func(v *visit) float64 { return (measured(v.Record).Fetching - v.Work.Write).Seconds() }
	switch paused, wasPaused := pausedAgent(e.r.Hosts, phaseDownload, seconds); {
	case wasPaused:
		return e.pausedDelay(paused), true
	case isDiskSlow && !mayBeLinks && e.waitedForOrigin(seconds, e.r.Hosts, fetchingBesideDisk):
		return withSlowDisk(e.slowOrigin(), writer.State.Host), true
	case isDiskSlow:
		return Delay{Kind: CauseDisk, Cause: slowDiskCause(writer.State.Host), Remedy: remedies[CauseDisk]}, true
	case sender != "":
		return Delay{Kind: CauseLink, Cause: slowSenderCause(sender), Remedy: e.by.aboutNode(CauseLink, sender)}, true
	case allLinks && middle(e.r.Hosts).busy < busyHost:
		return slowLinks(e.r), true
	case isFetcherSlow && fetcher.Work.Busy < busyHost:
		return e.slowLinkDelay(fetcher.Host), true
	case allLinks || isFetcherSlow: // the links or the CPUs, but not the origin
	case e.waitedForOrigin(seconds, e.r.Hosts, func(v *visit) float64 { return measured(v.Record).Fetching.Seconds() }):
		if nodes := linksBesideOrigin(e.r.Hosts, seconds, func(h Host) float64 { return h.Took }); len(nodes) > 0 {
			link := e.slowLinkDelay(nodes...)
			link.Cause = "the " + originOf(e.r.Image) + " was slow" + e.outage() + ", and " + link.Cause
			link.Remedy += "; " + e.slowOriginRemedy()
			return link, true
		}
		return e.slowOrigin(), true
	case behindLink != "":
		return e.slowLinkDelay(withLikeLinks(behindLink, e.r.Hosts, seconds)...), true
	}
	for _, s := range e.r.Slow {
		if s.Host == e.longest.State.Host && s.Cause != CauseUnknown && s.More >= enough*seconds {
			return Delay{Kind: s.Cause, Cause: fmt.Sprintf("node %s was slow (%s)", s.Host, s.Cause), Remedy: s.Remedy}, true
		}
	}
	return Delay{}, false
}

func (e explainer) slowOrigin() Delay {
	cause := "the " + originOf(e.r.Image) + " was the bottleneck" + fromOrigin(e.r) + e.aboutOrigin(untilReady(e.r.Hosts))
	return Delay{Kind: CauseOrigin, Cause: cause, Remedy: e.slowOriginRemedy()}
}

// withSlowDisk adds a second cause to a delay. A faster disk alone would not have helped much.
func withSlowDisk(d Delay, node string) Delay {
	d.Cause, d.Remedy = d.Cause+"; also, "+slowDiskCause(node), remedies[CauseDisk]+"; "+d.Remedy
	return d
}

// linksBesideOrigin returns the nodes whose links have taken a noticeable part of some seconds, as when one slowed during a
// download. Their waits for the origin are then partly due to the links too.
func linksBesideOrigin(hosts []Host, seconds float64, waitOf func(Host) float64) (nodes []string) {
	part := seconds * noticeable / enough
	waited := slices.DeleteFunc(slices.Clone(hosts), func(h Host) bool { return waitOf(h) < noticeable*seconds })
	node := slowLink(waited, part)
	if node == "" {
		return nil
	}
	return withLikeLinks(node, waited, part)
}

// aboutOrigin continues a sentence that blames the image's origin with what else could have caused the wait, and with its outage.
func (e explainer) aboutOrigin(hosts []Host) string { return e.doubtsAboutOrigin(hosts) + e.outage() }

// unlessLocal doubts a wait for the origin that no other source can be compared with. Only agents notice that a disk has stalled them.
func (e explainer) unlessLocal() string {
	if e.by.agentless {
		return ", unless a node's link was slow or its disk stalled"
	}
	return ", unless a node's link was slow"
}

func (e explainer) doubtsAboutOrigin(hosts []Host) string {
	// Only faster data from peers shows that a node's link is fast, and only for the node that received it.
	fetchers := fetchersAmong(hosts)
	untested := slices.DeleteFunc(slices.Clone(fetchers), func(h Host) bool {
		return !hasNoPeerData(h.Bytes) && !workOf(h).werePeersAsSlow()
	})
	areFetchersUntested := 2*len(untested) > len(fetchers)
	if len(e.run) == 1 || e.r.Bytes.Peer == 0 || hasNoPeerData(e.r.Bytes) || areFetchersUntested {
		return e.unlessLocal()
	}
	if e.outage() != "" {
		return ""
	}
	abandoned, _ := abandonedPeer(hosts)
	if node := cmp.Or(abandoned, e.lastAtOrigin()); node != "" {
		return ", unless the link of node " + node + " was slow"
	}
	return ""
}

// lastAtOrigin returns the node that has waited noticeably longer for the origin than any other, at a lower rate, or "". Its link may
// have slowed after its peers had sent their data.
func (e explainer) lastAtOrigin() string {
	wait := func(v *visit) float64 { return (measured(v.Record).Fetching + v.Waits.Origin).Seconds() }
	byWait := slices.SortedFunc(slices.Values(e.run), func(a, b *visit) int { return cmp.Compare(wait(b), wait(a)) })
	last, next := byWait[0], byWait[1]
	isSlower := rate(last.State.Bytes.Origin, wait(last)) < lower*rate(next.State.Bytes.Origin, wait(next))
	if isSlower && wait(next) < (1-noticeable)*wait(last) {
		return last.State.Host
	}
	return ""
}

// outage continues a sentence about the image's origin with the time in which it sent no data, or is "".
func (e explainer) outage() string {
	downtime := e.downtimeOfNodes()
	down := e.most(downtime)
	if down < slowStart {
		return ""
	}
	text, starved := fmt.Sprintf("; its data stopped for %.0f s", down), map[string]bool{}
	hasOtherFetcher := false
	for _, v := range e.witnesses() {
		switch {
		case downtime(v) >= enough*down:
			starved[v.State.Host] = true
		case (measured(v.Record).Fetching + v.Waits.Origin).Seconds() >= down:
			hasOtherFetcher = true
		}
	}
	// On a full link, one node's connections can starve. Whether the others went on is not known: they may have had no request open.
	if len(starved) == 1 && hasOtherFetcher {
		text += " on node " + slices.Collect(maps.Keys(starved))[0]
	}
	return text
}

// downtimeOfNodes returns a function for the seconds in which a visit's node got no data. Without agents, a command may have waited for
// another on its node, whose data kept coming while it ran.
func (e explainer) downtimeOfNodes() func(*visit) float64 {
	fetchers := map[string][]*visit{}
	for _, v := range e.witnesses() {
		if v.Agentless && v.State.Bytes.Origin > 0 {
			fetchers[v.State.Host] = append(fetchers[v.State.Host], v)
		}
	}
	return func(v *visit) float64 {
		least := measured(v.Record).Downtime.Seconds()
		if least < slowStart/2 { // too little to mention
			return least
		}
		for _, other := range fetchers[v.State.Host] {
			_, withoutOther := interval.Split([]span{v.activePeriod()}, []span{other.activePeriod()})
			least = min(least, measured(other.Record).Downtime.Seconds()+length(withoutOther))
		}
		return least
	}
}

// pausedAgent returns the node whose agent did not run for much of a phase of some seconds.
func pausedAgent(hosts []Host, phase string, seconds float64) (_ Host, found bool) {
	i := slices.IndexFunc(hosts, func(h Host) bool {
		paused := pausedIn(phase, h.Work)
		return paused > 0 && paused >= enough*seconds
	})
	if i < 0 {
		return Host{}, false
	}
	return hosts[i], true
}

// pausedIn returns the seconds of pauses that may have been in a phase.
func pausedIn(phase string, w control.Work) float64 {
	switch phase {
	case phaseResolve:
		return w.PausedResolving.Seconds()
	case phaseIndex, phaseChecks, phaseMount, phaseDownload:
		return (w.Paused - w.PausedResolving).Seconds()
	}
	return w.Paused.Seconds()
}

func (e explainer) pausedDelay(h Host) Delay {
	cause := "the " + e.by.downloader() + " of node " + h.Host + " did not run for a while" + aboutPause(h.Work)
	return Delay{Kind: causeAgent, Cause: cause, Remedy: e.by.aboutNode(causeAgent, h.Host)}
}

// aboutPause continues a sentence about a paused agent. A stalled disk can block all of its threads.
func aboutPause(w control.Work) string {
	if w.Write.Seconds() < enough*w.Paused.Seconds() {
		return ""
	}
	return ", perhaps because its disk stalled"
}

// slowLink returns the node whose own link explains some seconds, or "".
func slowLink(hosts []Host, seconds float64) string {
	if len(hosts) < 2 {
		return ""
	}
	mid, isFetcher := middle(hosts), fetcherTest(hosts)
	slow := slices.DeleteFunc(slices.Clone(hosts), func(h Host) bool { return lostOnLink(h, mid) < enough*seconds })
	// A peer's slow link would look the same to a node that has not asked the origin, but also to the other nodes.
	isOnlyOne := len(slow) == 1 && len(hosts) > 2
	for _, h := range slow {
		isOriginSlowToo := isFetcher(h) && workOf(h).origins <= faster*workOf(h).pace
		if isOriginSlowToo || isOnlyOne {
			return h.Host
		}
	}
	return ""
}

// withLikeLinks returns a node with a slow link, and the others whose links explain some seconds too. These must have been slow towards
// the origin as well, because a healthy node may have had only slow peers.
func withLikeLinks(node string, hosts []Host, seconds float64) (nodes []string) {
	mid, isFetcher := middle(hosts), fetcherTest(hosts)
	for _, h := range hosts {
		isAsSlow := isFetcher(h) && lostOnLink(h, mid) >= enough*seconds && faster*workOf(h).origins <= mid.pace
		if h.Host == node || isAsSlow {
			nodes = append(nodes, h.Host)
		}
	}
	return nodes
}

// areLinksSlow reports whether most nodes spent some seconds receiving what their peers had ready, at about the rate of the origin.
// The origin then looks slow too, and there is no fast median to compare a link with.
func areLinksSlow(hosts []Host, seconds float64) bool {
	if len(hosts) < 2 {
		return false
	}
	slow, origins := 0, middle(hosts).origins // of the seeds, which are few in a large job
	var receivers int                         // the others have fetched nearly all by themselves, and show nothing about the links
	for _, h := range hosts {
		if receivesSlowly(h, origins, seconds) {
			slow++
		}
		if !hasNoPeerData(h.Bytes) {
			receivers++
		}
	}
	_, isFetcherSlow := slowSoleFetcher(hosts, seconds)
	isOnlyLink := len(hosts) == 2 && slow == 1 && !isFetcherSlow // the other node may only send
	areMost := 2*slow > max(receivers, min(len(hosts), 3)) && 4*slow >= len(hosts)
	return areMost || isOnlyLink
}

// receivesSlowly reports whether a node spent some seconds receiving what its peers had ready, at about the given rate of the origin.
func receivesSlowly(h Host, originRate, seconds float64) bool {
	w := workOf(h)
	hasLikeRates := originRate <= faster*w.pace && w.pace <= faster*originRate
	hadFastPeer := w.pace > faster*w.meanPace // so another peer was slow, and not the link
	return hasLikeRates && w.pace > 0 && !hadFastPeer && h.Work.Peer.Seconds() >= enough*seconds
}

// slowSoleFetcher returns the only node that has asked the origin if it has received data as slowly from its peers.
func slowSoleFetcher(hosts []Host, seconds float64) (_ Host, found bool) {
	fetchers := fetchersAmong(hosts)
	if len(hosts) < 2 || len(fetchers) != 1 || !receivesSlowly(fetchers[0], workOf(fetchers[0]).origins, seconds) {
		return Host{}, false
	}
	return fetchers[0], true
}

// slowLinks explains a wait for which areLinksSlow holds. If one node has sent most of the data, its own link would explain it too.
func slowLinks(r *Report) Delay {
	sender := slices.MaxFunc(r.Hosts, func(a, b Host) int { return cmp.Compare(a.Bytes.Sent, b.Bytes.Sent) })
	if sender.Bytes.Sent*3 > r.Bytes.Sent*2 {
		return Delay{
			Kind: CauseLink, Cause: "data was slow to get from node " + sender.Host + " to the other nodes",
			Remedy: "ask the administrator to check the network link of node " + sender.Host + ", and then those of the job's other nodes",
		}
	}
	return Delay{
		Kind: CauseLink, Cause: "most nodes received data as slowly from each other as from the " + originOf(r.Image),
		Remedy: "ask the administrator to check the network links of the job's nodes",
	}
}

func slowDiskCause(node string) string { return "node " + node + " was slow to write to its disk" }

func (e explainer) slowLinkDelay(nodes ...string) Delay {
	effect := " received data slowly from all sources"
	if originOf(e.r.Image) == sourceFileSystem {
		effect = " received data slowly from the other nodes"
	}
	if len(nodes) == 1 {
		return Delay{Kind: CauseLink, Cause: "node " + nodes[0] + effect, Remedy: e.by.aboutNode(CauseLink, nodes[0])}
	}
	exclude := e.by.exclude("these nodes", strings.Join(nodes, ",")) // brackets would need quotes
	return Delay{Kind: CauseLink, Cause: "nodes " + hostlist.Fold(nodes) + effect, Remedy: exclude + ", and ask the administrator to check their network links"}
}

// noticeable is the share of a delay from which a node's wait is evidence for its cause.
const noticeable = 0.25

// waitedForOrigin reports whether a node's wait for the origin explains some seconds. The median node must have waited noticeably too,
// because one node's wait may be due to its own link. That of a node with a slow link is known to be, and if that link has taken
// longer than the origin, a faster origin would not help.
func (e explainer) waitedForOrigin(seconds float64, hosts []Host, waitOf func(*visit) float64) bool {
	behindLink, onLink := slowLink(hosts, seconds), 0.0
	if i := slices.IndexFunc(hosts, func(h Host) bool { return h.Host == behindLink }); i >= 0 {
		onLink = min(lostOnLink(hosts[i], middle(hosts)), hosts[i].Took+hosts[i].ReadWait) // the rest was in the background
	}
	byNode := map[string]float64{}
	for _, v := range e.witnesses() {
		wait := waitOf(v)
		hardlyAsked := isNegligibleShare(v.State.Bytes.Origin, e.r.Bytes.Origin) && e.r.Bytes.Origin > 0 && wait < noticeable*seconds
		if wait > byNode[v.State.Host] && v.State.Host != behindLink && !hardlyAsked {
			byNode[v.State.Host] = wait
		}
	}
	if len(byNode) == 0 {
		return false
	}
	longest := slices.Max(slices.Collect(maps.Values(byNode)))
	return longest >= max(enough*seconds, onLink) && medianWait(byNode) >= noticeable*seconds
}

// isNegligibleShare reports whether some bytes are too few of those from the origin to show its speed, as for a probe or an index.
func isNegligibleShare(bytes, all int64) bool { return bytes <= min(max(all/100, minFetched), 1<<20) }

// fetcherTest returns a function that reports whether one of the hosts has fetched more than a negligible share from the origin.
func fetcherTest(hosts []Host) (isFetcher func(Host) bool) {
	var all int64
	for _, h := range hosts {
		all += h.Bytes.Origin
	}
	return func(h Host) bool { return !isNegligibleShare(h.Bytes.Origin, all) }
}

func fetchersAmong(hosts []Host) []Host {
	isFetcher := fetcherTest(hosts)
	return slices.DeleteFunc(slices.Clone(hosts), func(h Host) bool { return !isFetcher(h) })
}

// medianWait returns the wait of the median node, or the shorter one if there are two. byNode must not be empty.
func medianWait(byNode map[string]float64) float64 {
	return slices.Sorted(maps.Values(byNode))[(len(byNode)-1)/2]
}
