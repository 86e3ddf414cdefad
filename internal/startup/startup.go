// Package startup decides when the download of a lazily mounted image begins, wherever no scheduler has asked for it.
package startup

import (
	"context"
	"sync/atomic"
	"time"
)

const (
	// Period is how long a program counts as starting.
	Period = 5 * time.Second
	// maxIdleWait ends WaitIdle for a program that never stops reading.
	maxIdleWait = 4 * Period
	// maxMisses is how many cache misses show that no startup profile or guess has foreseen what the program reads.
	maxMisses = 8
	// minGrace is the minimum delay before the download begins. A command that exits sooner causes no download. Such a download
	// would be of little use, because it would stop with the command before much data was cached.
	minGrace = Period / 5
)

// A Grace leaves the network and the CPUs to a program while it starts. It ends early if the program waits for one cache
// miss after another, because that leaves both idle.
type Grace struct {
	misses  atomic.Int64
	waiting chan struct{}
}

// NewGrace returns the Grace of one image.
func NewGrace() *Grace { return &Grace{waiting: make(chan struct{})} }

// Miss records a request that a reader waits for.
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

// WaitIdle returns once a program's count of bytes read has not changed for a Period. It precedes a download that ends
// with the program, so that a short command fetches only what it reads.
func WaitIdle(ctx context.Context, bytesRead func() int64) error {
	began := time.Now()
	for count, changed := bytesRead(), began; time.Since(changed) < Period && time.Since(began) < maxIdleWait; {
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
