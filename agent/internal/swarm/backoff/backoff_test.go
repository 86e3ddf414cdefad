package backoff

import (
	"cmp"
	"testing"
	"testing/synctest"
	"time"
)

// A peer that keeps reporting a rate limit pauses requests for one minute in ten.
func TestReportsAreLimited(t *testing.T) {
	for _, reported := range []time.Duration{2 * time.Second, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			var table Table
			k, paused := KeyOf("registry.example.org", ""), 0
			for range 3600 {
				if table.Report(k, "faulty", reported); table.Check(k, "image") != nil {
					paused++
				}
				time.Sleep(time.Second)
			}
			if paused < 300 || paused > 400 {
				t.Errorf("reports of %v paused requests for %d s of an hour", reported, paused)
			}
		})
	}
}

func TestPauseIsPerRegistryAndCredentials(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var table Table
		k, began := KeyOf("a", "user:secret"), time.Now()
		if !table.Pause(k, 5*time.Second) || table.Pause(k, 5*time.Second) {
			t.Error("only the first of two equal answers is news")
		}
		if got := RetryAfter(table.Check(k, "image")); got != 5*time.Second {
			t.Errorf("retry after %v", got)
		}
		if err := cmp.Or(table.Check(KeyOf("a", ""), ""), table.Check(KeyOf("b", "user:secret"), "")); err != nil {
			t.Error(err)
		}
		if err := table.Wait(t.Context(), k); err != nil || time.Since(began).Truncate(time.Second) != 5*time.Second {
			t.Errorf("waited %v: %v", time.Since(began), err)
		}
	})
}
