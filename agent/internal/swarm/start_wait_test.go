package swarm

import (
	"maps"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/peer"
)

func TestWaitBeforeALeaseIsNotTheDownload(t *testing.T) {
	const s, setup, lookup = time.Second, control.PartSetup, control.PartResolve
	for name, c := range map[string]struct {
		start, end, setup, lookup time.Duration
		want                      map[string]time.Duration
	}{
		"no earlier wait":      {0, 3 * s, 0, 0, map[string]time.Duration{"": 3 * s}},
		"setup and lookup":     {-8 * s, 3 * s, 6 * s, 2 * s, map[string]time.Duration{setup: 6 * s, lookup: 2 * s, "": 3 * s}},
		"a peer began the job": {-s, 7 * s, 3 * s, 4 * s, map[string]time.Duration{setup: 3 * s, lookup: 4 * s, "": s}},
		"the image was ready":  {s, 7 * s, 6 * s, 0, map[string]time.Duration{setup: 6 * s}},
	} {
		w := &control.StartWait{Spans: []control.Phase{{Start: c.start, End: c.end}}}
		nameWaitBeforeLease(w, callersWait{c.setup, c.lookup})
		got := map[string]time.Duration{}
		for _, span := range w.Spans {
			if span.End != span.Start {
				got[span.Name] += span.End - span.Start
			}
		}
		if !maps.Equal(got, c.want) || w.Resolving != c.want[lookup] {
			t.Errorf("%s: got %v with %v of resolving, want %v", name, got, w.Resolving, c.want)
		}
	}
}

func TestStepsWithOneImageFileAreDifferentLaunches(t *testing.T) {
	var q resolve.Request
	q.Revision, q.Hosts = "size and times", []peer.Host{{Name: "n1"}, {Name: "n2"}}
	if a, b := launchOf(q, "0"), launchOf(q, "1"); a == "" || a == b {
		t.Errorf("the launches are %q and %q", a, b)
	}
}
