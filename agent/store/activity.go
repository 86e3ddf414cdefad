package store

import (
	"slices"
	"sync/atomic"
	"time"
	"unsafe"
)

// Activity counts events in all processes that use the store, since it was created. Mounts are separate processes that
// outlive the agent, so this is how their reads reach its metrics, including reads that failed while it was down.
type Activity struct {
	Evictions    int64 // files removed, or emptied in part, to free space
	EvictedBytes int64
	LastFull     time.Time // when data last could not be cached for lack of space; zero if never

	ReadErrors    int64
	LastReadError time.Time

	ReadWaits      int64 // reads that waited for data to be fetched or decompressed
	ReadWaitTime   time.Duration
	ReadWaitWithin map[time.Duration]int64 // cumulative histogram, by upper bound
}

// readWaitBounds are part of the stored format.
var readWaitBounds = [...]time.Duration{
	time.Millisecond, 5 * time.Millisecond, 25 * time.Millisecond, 100 * time.Millisecond, 250 * time.Millisecond,
	time.Second, 2500 * time.Millisecond, 10 * time.Second, 30 * time.Second, 2 * time.Minute,
}

// activityOffset is the position of sharedActivity in the usage page.
const activityOffset = 256

// sharedActivity is mapped by several versions of muster at once: add fields only at the end. Times are Unix seconds.
type sharedActivity struct {
	evictions, evictedBytes, lastFull atomic.Int64
	readErrors, lastReadError         atomic.Int64
	readWaitMicros                    atomic.Int64
	readWaits                         [len(readWaitBounds) + 1]atomic.Int64
	_                                 int64 // release 0.4.0 writes a time here
}

func activityAt(page []byte) *sharedActivity {
	return (*sharedActivity)(unsafe.Pointer(&page[activityOffset]))
}

// withActivity calls f unless the page has been unmapped.
func (s *Store) withActivity(f func(*sharedActivity)) {
	s.usage.access(func(page []byte) { f(activityAt(page)) })
}

// CountReadWait records a read from a mount that had to wait.
func (s *Store) CountReadWait(d time.Duration) {
	bucket, _ := slices.BinarySearch(readWaitBounds[:], d)
	s.withActivity(func(a *sharedActivity) {
		a.readWaits[bucket].Add(1)
		a.readWaitMicros.Add(d.Microseconds())
	})
}

// CountReadError records a read from a mount that failed.
func (s *Store) CountReadError() {
	s.withActivity(func(a *sharedActivity) {
		a.readErrors.Add(1)
		a.lastReadError.Store(time.Now().Unix())
	})
}

func (s *Store) countEviction(freed int64) {
	if freed <= 0 || s.manualGC.Load() {
		return
	}
	s.withActivity(func(a *sharedActivity) {
		a.evictions.Add(1)
		a.evictedBytes.Add(freed)
	})
}

func (s *Store) countFull() {
	s.withActivity(func(a *sharedActivity) { a.lastFull.Store(time.Now().Unix()) })
}

// Activity returns the current counts.
func (s *Store) Activity() (out Activity) {
	at := func(seconds int64) time.Time {
		if seconds == 0 {
			return time.Time{}
		}
		return time.Unix(seconds, 0)
	}
	s.withActivity(func(a *sharedActivity) {
		out = Activity{
			Evictions: a.evictions.Load(), EvictedBytes: a.evictedBytes.Load(), LastFull: at(a.lastFull.Load()),
			ReadErrors: a.readErrors.Load(), LastReadError: at(a.lastReadError.Load()),
			ReadWaitTime:   time.Duration(a.readWaitMicros.Load()) * time.Microsecond,
			ReadWaitWithin: map[time.Duration]int64{},
		}
		for i, bound := range readWaitBounds {
			out.ReadWaits += a.readWaits[i].Load()
			out.ReadWaitWithin[bound] = out.ReadWaits
		}
		out.ReadWaits += a.readWaits[len(readWaitBounds)].Load()
	})
	return out
}
