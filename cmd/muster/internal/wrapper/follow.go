package wrapper

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/internal/startup"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	followPoll = 50 * time.Millisecond
	// maxMissDelay is how long a cache miss waits for the other task's data.
	maxMissDelay = time.Second
)

// A follower is the mount of a task that has started together with the holder of the entry's lock. The tasks of an array
// usually read the same data, and the holder writes what it fetches to the real program's cache. So while its program starts
// up, a follower lets the holder go first, and then reads from there.
type follower struct {
	cache apptainer.Cache
	until atomic.Int64 // the end of the following, in Unix nanoseconds; 0 before begin
	// diverged says that cache misses wait no longer: one has waited in vain, or this mount has become the holder.
	diverged atomic.Bool
}

// begin is called when the image is open.
func (f *follower) begin() { f.until.Store(time.Now().Add(startup.Period).UnixNano()) }

// await is an open.Opener.BeforeFetch. It returns when the cache has a range, or when waiting for that no longer pays.
func (f *follower) await(ctx context.Context, d ztoc.Digest, r ztoc.Range) {
	isMiss, began := fetch.Priority(ctx) == ztoc.Demand, time.Now()
	for time.Now().UnixNano() < f.until.Load() && !(isMiss && f.diverged.Load()) && !f.cache.HasRange(d, r) {
		if isMiss && time.Since(began) > maxMissDelay {
			f.diverged.Store(true)
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(followPoll):
		}
	}
}
