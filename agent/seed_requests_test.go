package agent_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/tests/registry"
)

// The registry sends 1 MB/s per response. With one request each, four seeds would need 34 s.
func TestManySeedsAddRequests(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		w := newWorld(t, 128<<20)
		w.proxy.SetConnRate(1e6)
		nodes, began := w.swarm(4, nil), time.Now()
		w.prologs(nodes, control.StageRequest{Job: "job", Ready: control.Complete, NoMount: true, UID: -1})
		if took := time.Since(began); took > 15*time.Second {
			t.Errorf("the download took %v", took)
		}
		w.pulledAtMost(1.01, nodes...)
	})
}

// A program reads 24 parts of its layer, from the last to the first.
func TestSeedsFollowTheOrderOfTheProfile(t *testing.T) {
	for _, size := range []int{1, 2} {
		inVirtualTime(t, func(t *testing.T) {
			w := newWorld(t, 96<<20)
			var p lazyfs.Profile
			for start := int64(92 << 20); start >= 0; start -= 4 << 20 {
				p.Ranges = append(p.Ranges, lazyfs.ProfileRange{Start: start, End: start + 2<<20})
			}
			w.indexWithProfile(1<<20, p)
			w.proxy.SetRate(3e6)
			w.proxy.ResetLog()
			w.prologs(w.swarm(size, nil), control.StageRequest{Job: "job", Ready: control.Warm, NoMount: true, UID: -1})
			position := w.requestWith(w.size * 93 / 96) // the middle of that part, in the compressed layer
			if position < 0 || position > 12 {
				t.Errorf("%d nodes: the profile's beginning is in request %d", size, position)
			}
		})
	}
}

// A program reads its layer from the start, so the first of four seeds has the profile's beginning, and the last one its end.
func TestSeedsLeaveTheLinkToTheBeginningOfTheProfile(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		w := newWorld(t, 96<<20)
		var p lazyfs.Profile
		for start := int64(0); start < 96<<20; start += 4 << 20 {
			p.Ranges = append(p.Ranges, lazyfs.ProfileRange{Start: start, End: start + 2<<20})
		}
		w.indexWithProfile(256<<10, p)
		w.proxy.SetRate(6e6)
		w.proxy.ResetLog()
		w.prologs(w.swarm(4, nil), control.StageRequest{Job: "job", Ready: control.Mounted, NoMount: true, UID: -1})
		time.Sleep(20 * time.Second)
		requestOf := func(part int64) int { return w.requestWith(w.size * (4*part + 1) / 96) }
		if early, late := requestOf(5), requestOf(21); early < 0 || late < early {
			t.Errorf("part 5 is in request %d, and part 21 in request %d", early, late)
		}
	})
}

// requestWith returns the number of the first request for an offset of the layer, or -1.
func (w *world) requestWith(offset int64) int {
	return slices.IndexFunc(w.proxy.Log(registry.Match{Ref: string(w.layers[0].Digest)}), func(r registry.Record) bool {
		var start, end int64
		_, _ = fmt.Sscanf(r.Range, "bytes=%d-%d", &start, &end)
		return start <= offset && offset <= end
	})
}
