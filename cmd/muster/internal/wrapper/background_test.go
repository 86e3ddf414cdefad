package wrapper

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/memlimit"
)

func TestConversionGivesWayToTheJobsMemory(t *testing.T) {
	for name, tt := range map[string]struct {
		before, later int64
		ran           time.Duration
		want          error
	}{
		"enough":         {4e9, 1e9, time.Minute, nil},
		"near the limit": {200e6, 4e9, 0, errLowMemory},
		"the job grows":  {4e9, 100e6, time.Second, errLowMemory},
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			err := withSpareMemory(t.Context(), func() memlimit.Headroom {
				if time.Since(began) < time.Second {
					return memlimit.Headroom{Bytes: tt.before}
				}
				return memlimit.Headroom{Bytes: tt.later}
			}, func(ctx context.Context) error { return await.Sleep(ctx, time.Minute) })
			if !errors.Is(err, tt.want) || time.Since(began) != tt.ran {
				t.Errorf("%s: %v after %v", name, err, time.Since(began))
			}
		})
	}
}
