package cluster

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestHealthScopes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var node Health
		job, other := node.Scope(), node.Scope()
		node.Mark("a", Quarantined)
		job.Mark("c", Unresponsive)
		if !job.Mark("b", Excluded) || job.Mark("b", Excluded) {
			t.Error("only the first mark is new")
		}
		if !job.Is("a", Quarantined) || !job.Is("c", Unresponsive) || job.Is("a", Excluded) || other.Is("b", Excluded) {
			t.Error("a scope must see its own and the node's entries, and no others")
		}
		time.Sleep(time.Minute)
		if job.Is("c", Unresponsive) || !job.Is("a", Quarantined) {
			t.Error("wrong entries after a minute")
		}
		time.Sleep(24 * time.Hour)
		if job.Is("a", Quarantined) || !job.Is("b", Excluded) {
			t.Error("wrong entries after a day")
		}
	})
}

func TestFanOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		got := FanOut([]int{1, 2, 3, 4, 5}, 2, func(n int) int { time.Sleep(time.Second); return -n })
		if !slices.Equal(got, []int{-1, -2, -3, -4, -5}) || time.Since(began) != 3*time.Second {
			t.Errorf("%v after %v", got, time.Since(began))
		}
	})
}
