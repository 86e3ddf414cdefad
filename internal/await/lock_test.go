package await_test

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/internal/await"
)

func TestLocksLetVirtualTimePass(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu await.Mutex
		var once await.Once
		slowCall := func() time.Time { time.Sleep(time.Second); return time.Now() }
		value := await.OnceValue(slowCall)
		var stored time.Time
		for name, c := range map[string]struct {
			call func() time.Time
			want time.Duration
		}{
			"Mutex":     {func() time.Time { mu.Lock(); defer mu.Unlock(); return slowCall() }, 3 * time.Second},
			"Once":      {func() time.Time { once.Do(func() { stored = slowCall() }); return stored }, time.Second},
			"OnceValue": {value, time.Second},
		} {
			began := time.Now()
			var callers sync.WaitGroup
			for range 3 {
				callers.Go(func() {
					got := c.call()
					if !got.After(began) {
						t.Errorf("%s: a caller has returned before there was a result", name)
					}
				})
			}
			callers.Wait()
			if took := time.Since(began); took != c.want {
				t.Errorf("%s: three callers took %v, want %v", name, took, c.want)
			}
		}
	})
}
