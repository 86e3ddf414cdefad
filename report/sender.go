package report

import (
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
)

// tooSlow is part of the LatePeer.Why of a peer that was slow, and not silent.
const tooSlow = "far behind the other sources"

// slowSender returns the only node of the job whose slow sending explains some seconds, and otherwise "".
func slowSender(hosts []Host, seconds float64) string {
	sender := measuredSender(hosts, seconds)
	if sender == "" {
		sender = abandonedSender(hosts, seconds)
	}
	fetcher, _ := slowSoleFetcher(hosts, seconds)
	receivesSlowly := sender == slowLink(hosts, seconds) || sender == fetcher.Host // and so has little to send
	if receivesSlowly || isBusySender(sender, hosts, seconds) {
		return ""
	}
	return sender
}

// isBusySender reports whether a node has sent, to all its peers together, nearly as fast as any other node has received. Each peer
// then finds it slow, although its link is like theirs.
func isBusySender(sender string, hosts []Host, seconds float64) bool {
	const nearly = 0.4 // it may have had little to send for a part of the time
	var sent int64
	var fastest float64
	for _, h := range hosts {
		seconds = max(seconds, h.Took+h.ReadWait, h.Work.Peer.Seconds(), h.Work.SlowestPeer.Waited.Seconds()) // downloads outlast waits
		switch w := workOf(h); {
		case h.Host == sender:
			sent = h.Bytes.Sent
		case h.readsFiles:
			fastest = max(fastest, w.pace)
		default:
			fastest = max(fastest, w.pace, w.origins)
		}
	}
	return fastest > 0 && rate(sent, seconds) > nearly*fastest
}

// measuredSender returns the only node that took much of some seconds to send what it had ready, to a node whose other sources were
// much faster. Those show that the receiver's link was not the limit.
func measuredSender(hosts []Host, seconds float64) (sender string) {
	var longest, sent float64
	for _, h := range hosts {
		peer := h.Work.SlowestPeer
		waited := peer.Waited.Seconds()
		otherRate := peer.OthersRate
		if otherRate == 0 && !h.readsFiles { // another peer is better evidence, because the origin may be on another network
			otherRate = workOf(h).origins
		}
		isOutpaced := faster*rate(peer.Bytes, waited) <= otherRate
		if !isOutpaced || waited < noticeable*seconds || foundAnotherPeerSlow(h) {
			continue
		}
		if sender != "" && peer.Host != sender {
			return ""
		}
		sender, longest, sent = peer.Host, max(longest, waited), max(sent, rate(peer.Bytes, waited))
	}
	isInJob := slices.ContainsFunc(hosts, func(h Host) bool { return h.Host == sender }) // others limit their rate on purpose
	// A full link starves some of its connections, so a node that waited as much for another sender puts the blame in doubt.
	hasRival := slices.ContainsFunc(hosts, func(h Host) bool {
		peer := h.Work.SlowestPeer
		isAsSlow := peer.Waited.Seconds() >= enough*seconds && rate(peer.Bytes, peer.Waited.Seconds()) < faster*sent
		return isAsSlow && h.Host != sender && peer.Host != sender
	})
	if longest < enough*seconds || !isInJob || hasRival {
		return ""
	}
	return sender
}

// foundAnotherPeerSlow reports whether a node has left a peer other than its slowest for being slow. Its own link may then have slowed
// after its faster sources had finished.
func foundAnotherPeerSlow(h Host) bool {
	return slices.ContainsFunc(h.Late, func(late control.LatePeer) bool {
		return late.Host != h.Work.SlowestPeer.Host && strings.Contains(late.Why, tooSlow)
	})
}

// abandonedSender returns the abandonedPeer if that explains some seconds, and has not been waiting for the origin itself.
func abandonedSender(hosts []Host, seconds float64) string {
	sender, longest := abandonedPeer(hosts)
	awaitedOrigin := slices.ContainsFunc(hosts, func(h Host) bool { return h.Host == sender && h.Work.Origin.Seconds() >= enough*longest })
	if longest < enough*seconds || awaitedOrigin {
		return ""
	}
	return sender
}

// abandonedPeer returns the only node that others have left for its slowness, and their longest wait for it. Two must agree, or it could
// be the receiver's link. They must have used the origin too.
func abandonedPeer(hosts []Host) (sender string, longest float64) {
	var witnesses int
	isFetcher := fetcherTest(hosts)
	for _, h := range hosts {
		isWitness := false
		for _, late := range h.Late {
			if !strings.Contains(late.Why, tooSlow) {
				continue
			}
			if sender != "" && late.Host != sender {
				return "", 0
			}
			sender, longest, isWitness = late.Host, max(longest, late.Waited.Seconds()), isFetcher(h)
		}
		if isWitness {
			witnesses++
		}
	}
	if witnesses < 2 {
		return "", 0
	}
	return sender, longest
}

func slowSenderCause(node string) string {
	return "the link between node " + node + " and the other nodes was slow" // lost acknowledgments slow a sender too
}
