package report

import (
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// Each node has fetched 10 MB from the registry, and waited 10 s for 10 MB from a peer.
func TestSlowSenderIsNamedOnlyBesideAFasterSource(t *testing.T) {
	node := func(name, peer string, registry time.Duration) Host {
		h := Host{Host: name, Work: control.Work{Origin: registry}}
		h.Bytes.Origin = 10e6
		if peer != "" {
			h.Work.SlowestPeer = control.PeerWork{Host: peer, Waited: 10 * time.Second, Bytes: 10e6}
		}
		return h
	}
	const fast, slow = 100 * time.Millisecond, 8 * time.Second
	for name, c := range map[string]struct {
		hosts []Host
		want  string
	}{
		"one receiver":          {[]Host{node("a", "b", fast), node("b", "", slow)}, "b"},
		"the receiver's link":   {[]Host{node("a", "b", slow), node("b", "", fast)}, ""},
		"both directions":       {[]Host{node("a", "b", fast), node("b", "a", fast)}, ""},
		"a node of another job": {[]Host{node("a", "outside", fast), node("b", "outside", fast)}, ""},
		"all links are full":    {[]Host{node("a", "b", fast), node("b", "", fast), node("c", "a", slow)}, ""},
	} {
		if got := slowSender(c.hosts, 10); got != c.want {
			t.Errorf("%s: the slow sender is %q, want %q", name, got, c.want)
		}
	}
}

// All links carry 6 MB/s. A node that feeds three others gives each a quarter of that, beside its acknowledgments.
func TestBusySenderIsNotSlow(t *testing.T) {
	for sent, want := range map[int64]string{70e6: "", 40e6: "", 25e6: "a"} {
		hosts := []Host{{Host: "a", Took: 13}, {Host: "b", Took: 13}, {Host: "c", Took: 13}}
		hosts[0].Bytes.Sent = sent
		hosts[1].Work = control.Work{Peer: 12 * time.Second, Paced: 40e6}
		hosts[1].Work.SlowestPeer = control.PeerWork{Host: "a", Waited: 12 * time.Second, Bytes: 17e6, OthersRate: 6e6}
		if got := slowSender(hosts, 13); got != want {
			t.Errorf("after sending %d bytes: %q", sent, got)
		}
	}
}

// A node sends 1 MB/s for 100 s, most of it in the background.
func TestSlowSenderOfALongDownloadIsNamed(t *testing.T) {
	hosts := []Host{{Host: "a", Took: 1}, {Host: "b", Took: 1, ReadWait: 5}}
	hosts[0].Bytes.Sent = 100e6
	hosts[1].Work = control.Work{Peer: 100 * time.Second, Paced: 200e6}
	hosts[1].Work.SlowestPeer = control.PeerWork{Host: "a", Waited: 100 * time.Second, Bytes: 100e6, OthersRate: 12.5e6}
	if got := slowSender(hosts, 5); got != "a" {
		t.Errorf("%q", got)
	}
}

// The link of node b slows after its first sources have finished.
func TestReceiverWithTwoSlowPeersNamesNeither(t *testing.T) {
	for left, want := range map[string]string{"a": "a", "c": ""} {
		hosts := []Host{{Host: "a"}, {Host: "b"}, {Host: "c"}}
		hosts[1].Work.SlowestPeer = control.PeerWork{Host: "a", Waited: 10 * time.Second, Bytes: 2e6, OthersRate: 1.2e6}
		hosts[1].Late = []control.LatePeer{{Host: left, Why: tooSlow, Waited: 8 * time.Second}}
		if got := slowSender(hosts, 20); got != want {
			t.Errorf("after leaving node %s: %q", left, got)
		}
	}
}
