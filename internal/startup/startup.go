// Package startup decides when the background download of a lazily mounted image begins. It does not apply to downloads that a scheduler
// requests.
package startup

import (
	"context"
	"sync/atomic"
	"time"
)

const (
	// Period is the assumed duration of a program's startup.
	Period = 5 * time.Second
	// MaxPeriod is the maximum time to wait for a starting program to stop reading from the image.
	MaxPeriod = 4 * Period
	// Recorded is how long after its first read a program's startup profile goes on after a pause.
	Recorded = 2 * time.Minute
	// maxMisses is the number of cache misses after which Grace stops delaying the download. This many misses mean that prefetching has
	// failed to predict what the program reads.
	maxMisses = 8
	// minGrace is the minimum delay before the background download begins. Downloading for a command that exits sooner is pointless,
	// because the exit would abort the download before much data is cached.
	minGrace = Period / 5
)

// A Grace delays an image's background download, so that a starting program has the network and the CPUs to itself. The delay ends early
// after maxMisses cache misses, because a program that keeps blocking on reads leaves the network and the CPUs idle.
type Grace struct {
	misses  atomic.Int64
	waiting chan struct{}
}

// NewGrace returns a new Grace. Each image needs its own.
func NewGrace() *Grace { return &Grace{waiting: make(chan struct{})} }

// Miss records a cache miss that blocks a reader.
func (g *Grace) Miss() {
	if g.misses.Add(1) == maxMisses {
		close(g.waiting)
	}
}

// Wait is called when the image is mounted, and returns when the download should begin.
func (g *Grace) Wait(ctx context.Context) error {
	select {
	case <-time.After(minGrace):
	case <-ctx.Done():
	}
	select {
	case <-g.waiting:
	case <-time.After(Period - minGrace):
	case <-ctx.Done():
	}
	return context.Cause(ctx)
}

// WaitIdle returns once the number of bytes that a program has read stays unchanged for a Period, or after MaxPeriod.
// Callers delay the background download until then, so that a command that exits sooner downloads only what it reads.
func WaitIdle(ctx context.Context, bytesRead func() int64) error {
	began := time.Now()
	for count, changed := bytesRead(), began; time.Since(changed) < Period && time.Since(began) < MaxPeriod; {
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		if now := bytesRead(); now != count {
			count, changed = now, time.Now()
		}
	}
	return nil
}
