package cluster

import (
	"fmt"
	"math/bits"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/peer"
)

func pullOf(i int) Pull { return Pull{Node: peer.Host{Name: fmt.Sprint(i)}, ID: fmt.Sprint(i)} }

func TestPullTree(t *testing.T) {
	var table pullTable
	depth, children := map[Pull]int{}, map[Pull]int{}
	for i := range 1000 {
		a := table.join("key", pullOf(i), nil)
		if a.Position != i || (len(a.Earlier) == 0) != (i == 0) {
			t.Fatalf("pull %d: %+v", i, a)
		}
		for _, p := range a.Earlier {
			if _, earlier := depth[p]; !earlier {
				t.Fatalf("pull %d would wait for %v", i, p)
			}
		}
		if depth[pullOf(i)] = 0; i > 0 {
			parent := a.Earlier[0]
			depth[pullOf(i)] = depth[parent] + 1
			if children[parent]++; children[parent] > pullFanOut || depth[pullOf(i)] > bits.Len(uint(i)) {
				t.Fatalf("pull %d is child %d of its parent, at depth %d", i, children[parent], depth[pullOf(i)])
			}
		}
	}
}

func TestPullBatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var table pullTable
		join := func(i int) []Pull {
			return table.join("key", pullOf(i), func(n string) bool { return n != "0" }).Earlier
		}
		join(0)
		join(1)
		time.Sleep(2 * batchWindow)
		if got := join(2); !slices.Equal(got, []Pull{pullOf(1)}) {
			t.Errorf("a new root follows %v, want the live node of the previous batch", got)
		}
		if got := join(3); !slices.Equal(got, []Pull{pullOf(2)}) {
			t.Errorf("its child follows %v", got)
		}
		time.Sleep(2 * pullTTL)
		if got := join(4); got != nil {
			t.Errorf("after hours: %v", got)
		}
	})
}
