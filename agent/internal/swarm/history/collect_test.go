package history

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/nodetest"
	"github.com/muster-hpc/muster/peer"
)

func TestCollect(t *testing.T) {
	const a, b, down = "a=a:1", "b=b:1", "down=down:1"
	nodes, network := map[string]*History{}, peer.NewMemory()
	nodetest.Start(t, network, func(n *nodetest.Node) {
		n.Scheduler = func(name string) bool { return name == "head" }
		nodes[n.Name] = New(n.Node, t.TempDir(), func() []control.Record { return nil })
	}, "a", "b", "down", "head")
	network.Cut("down")
	for i, r := range []control.Record{
		{Job: "old", UID: 1, Hosts: []string{a, down}},
		{Job: "shared", UID: 1, Hosts: []string{a, b}},
		{Job: "solo", UID: 2, Hosts: []string{b}},
	} {
		r.ID, r.Began = r.Job+"/id", time.Unix(int64(i), 0)
		for _, host := range r.Hosts {
			nodetest.Check(t, nodes[control.HostName(host)].Save(r))
		}
	}

	copied := control.Record{ID: "cloud/id", Job: "cloud", UID: 3, Hosts: []string{down}, Began: time.Unix(5, 0)}
	_, err := nodes["head"].handleCopy(t.Context(), "down", copied)
	nodetest.Check(t, err)
	if _, err := nodes["a"].handleCopy(t.Context(), "down", copied); err == nil {
		t.Error("a compute node accepts copies")
	}

	type request = control.RecordsRequest
	since := time.Unix(1, 0)
	for name, tc := range map[string]struct {
		from          string
		uid           int64
		request       request
		want, message string
	}{
		"own job":               {"a", 1, request{Job: "shared"}, "a:shared b:shared", ""},
		"a node is down":        {"a", 1, request{Job: "old"}, "a:old down:error", ""},
		"another user's job":    {"a", 2, request{Job: "shared"}, "", "no stage of it by this user"},
		"another node's job":    {"a", 2, request{Job: "solo", Hosts: []string{b}}, "", "knows only jobs that it ran"},
		"scheduler searches":    {"head", 2, request{Job: "solo", Hosts: []string{a, b}}, "b:solo", ""},
		"search misses a node":  {"head", 1, request{Job: "old", Hosts: []string{b, down}}, "", "did not respond (down)"},
		"a copy":                {"head", 3, request{Job: "cloud"}, "down:cloud", ""},
		"another user's copy":   {"head", 1, request{Job: "cloud"}, "", "no stage of it by this user"},
		"period from copies":    {"head", 3, request{Since: since, Hosts: []string{down}}, "down:cloud", ""},
		"no copy of the user's": {"head", 1, request{Since: since, Hosts: []string{down}}, "", ""},
		"no copy at all":        {"b", 1, request{Since: since, Hosts: []string{down}}, "down:error", ""},
		"period from a node":    {"a", -1, request{Since: since}, "a:shared b:restricted b:shared", ""},
		"period from scheduler": {"head", -1, request{Since: since, Hosts: []string{a, b}}, "a:shared b:shared b:solo", ""},
		"period of one user":    {"head", 2, request{Since: since, Hosts: []string{a, b}}, "b:solo", ""},
	} {
		var got []string
		err := nodes[tc.from].Collect(t.Context(), tc.uid, tc.request, func(e control.RecordsEvent) error {
			for _, h := range e.Hosts {
				got = append(got, summarize(h)...)
			}
			return nil
		})
		slices.Sort(got)
		if strings.Join(got, " ") != tc.want || (err == nil) != (tc.message == "") || err != nil && !strings.Contains(err.Error(), tc.message) {
			t.Errorf("%s: got %v, %v; want [%s], %q", name, got, err, tc.want, tc.message)
		}
	}
}

func summarize(h control.HostRecords) (words []string) {
	if h.Error != "" {
		words = append(words, h.Host+":error")
	}
	if h.Restricted {
		words = append(words, h.Host+":restricted")
	}
	for _, r := range h.Records {
		words = append(words, h.Host+":"+r.Job)
	}
	return words
}
