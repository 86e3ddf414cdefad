package report

import "strings"

// tooSlow is part of the LatePeer.Why of a peer that was slow, and not silent.
const tooSlow = "far behind the other sources"

// slowSender returns the only node that others have left for its slowness, if that explains some seconds, and otherwise "". Two
// must agree, or it could be the receiver's link. They must have used the origin too, or the sender could have been waiting for that.
func slowSender(hosts []Host, seconds float64) (sender string) {
	var witnesses int
	var longest float64
	for _, h := range hosts {
		isWitness := false
		for _, late := range h.Late {
			if !strings.Contains(late.Why, tooSlow) {
				continue
			}
			if sender != "" && late.Host != sender {
				return ""
			}
			sender, longest, isWitness = late.Host, max(longest, late.Waited.Seconds()), h.Bytes.Origin > 0
		}
		if isWitness {
			witnesses++
		}
	}
	fetcher, _ := slowSoleFetcher(hosts, seconds)
	receivesSlowly := sender == slowLink(hosts, seconds) || sender == fetcher.Host // and so has little to send
	if witnesses < 2 || longest < enough*seconds || receivesSlowly {
		return ""
	}
	return sender
}

func slowSenderCause(node string) string {
	return "node " + node + " sent data slowly to the other nodes"
}
