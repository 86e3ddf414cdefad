// Package credhelper measures credential helpers, so that reports do not take their time for the registry's.
package credhelper

import (
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/internal/stopwatch"
)

var (
	running   stopwatch.Stopwatch
	inherited atomic.Int64
)

// Begin notes that this process waits for a helper, until end is called.
func Begin() (end func()) {
	running.Start()
	return running.Stop
}

// Inherit sets the time that the same command has waited in the process that started this one.
func Inherit(d time.Duration) { inherited.Store(int64(d)) }

// Elapsed returns how long the command has waited for helpers.
func Elapsed() time.Duration { return time.Duration(inherited.Load()) + running.Elapsed() }
