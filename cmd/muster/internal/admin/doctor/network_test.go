package doctor

import (
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
)

// expect compares a report with lines of the form "level what: part of the text".
func expect(t *testing.T, name string, r Report, want ...string) {
	t.Helper()
	if !slices.EqualFunc(r, want, func(c Check, line string) bool {
		head, text, _ := strings.Cut(line, ": ")
		return head == c.Level+" "+c.What && strings.Contains(c.Text, text) && (c.Remedy == "") == (c.Level == "ok")
	}) {
		t.Errorf("%s: got %+v, want %q", name, r, want)
	}
}

func TestNetworkFindings(t *testing.T) {
	type peers = []control.PeerCheck
	listen := []string{"10.1.0.1:7464"}
	with := func(p peers) *control.Check { return &control.Check{Gossip: "g", Listen: listen, Peers: p} }
	for name, x := range map[string]struct {
		seeds, members string
		check          *control.Check
		want           []string
	}{
		"healthy":      {"", "a b", with(peers{{Host: "a"}, {Host: "b", NoBack: true}}), []string{"ok network: 2 of 2 peers, 1 called back, and 2"}},
		"alone":        {"", "", with(nil), []string{"warn network: no other agent has joined"}},
		"cannot join":  {"", "", &control.Check{Gossip: "g", JoinError: "refused"}, []string{"warn network: refused"}},
		"no gossip":    {"", "", &control.Check{}, []string{"warn network: disabled"}},
		"no fabric":    {"", "a", &control.Check{Waiting: "network.data"}, []string{"fail network: network.data"}},
		"loopback":     {"", "a", &control.Check{Listen: []string{"127.0.0.1:1"}}, []string{"fail network: cannot reach"}},
		"one is down":  {"", "a b", with(peers{{Host: "a"}, {Host: "b", Error: "x"}}), []string{"warn network: b is unreachable"}},
		"own firewall": {"", "a", with(peers{{Host: "a", BackError: "x"}}), []string{"fail network: a cannot reach this node"}},
		"old agent":    {"", "a", nil, []string{"note network: cannot test"}},
		"old, alone":   {"s", "", nil, []string{"note network: cannot test", "warn network: no other agent", "fail seeds: no agent of"}},
		"no seed":      {"s*", "a", with(peers{{Host: "a"}}), []string{"fail seeds: no agent of", "ok network: 1 of 1"}},
		"one seed":     {"s[1-2]", "s1", with(peers{{Host: "s1", Seed: true}}), []string{"warn seeds: no agent is known on s2", "ok network: 1 of 1"}},
		"good seed":    {"s*", "s1", with(peers{{Host: "s1", Seed: true}}), []string{"ok seeds: s1", "ok network: 1 of 1"}},
		"seed off the fabric": {
			"s", "a s", with(peers{{Host: "a"}, {Host: "s", Seed: true, DataError: "x"}}),
			[]string{"fail seeds: s cannot send image data", "warn network: 1 of 2"},
		},
	} {
		cfg := config.Default()
		cfg.Cluster.Join, cfg.Cluster.Seeds = []string{"head"}, strings.Fields(x.seeds)
		s := control.Status{Host: "me", Check: x.check}
		for _, member := range strings.Fields("me " + x.members) {
			s.Peers = append(s.Peers, control.Peer{Host: member})
		}
		if s.Check != nil {
			s.Check.Seed = x.seeds == ""
		}
		d := doctor{Options: Options{Config: &cfg}}
		d.networkOf(s)
		expect(t, name, d.report, x.want...)
	}
}

func TestRegistryFindings(t *testing.T) {
	good := control.RegistryCheck{Host: "s1"}
	failed := func(code int) control.RegistryCheck {
		return control.RegistryCheck{Host: "s2", Error: &control.Error{Text: "cause", Code: code}}
	}
	for name, x := range map[string]struct {
		attempts []control.RegistryCheck
		want     []string
	}{
		"no seed":        {nil, []string{"fail registry: knows no seed"}},
		"no data path":   {[]control.RegistryCheck{{Host: "s3"}}, []string{"fail registry: s3, which cannot send"}},
		"no route":       {[]control.RegistryCheck{failed(control.CodeUnreachable)}, []string{"fail registry: s2: cause"}},
		"no credentials": {[]control.RegistryCheck{failed(control.CodeUnauthorized)}, []string{"fail registry: s2: cause"}},
		"one of two":     {[]control.RegistryCheck{good, failed(control.CodeNoAgent)}, []string{"ok registry: on s1", "warn registry: s2 has not tried"}},
	} {
		d := doctor{Options: Options{Remedy: func(error) string { return "" }}, badSeeds: []string{"s3"}}
		d.registryAttempts(t.Context(), "image", x.attempts)
		expect(t, name, d.report, x.want...)
	}
}
