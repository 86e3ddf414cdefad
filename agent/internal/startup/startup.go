// Package startup decides when the download of a lazily mounted image begins, for containerd and the Apptainer wrapper.
package startup

import (
	"context"
	"sync/atomic"
	"time"
)

const (
	// Period is how long a program counts as starting.
	Period = 5 * time.Second
	// maxMisses is how many cache misses show that no startup profile or guess has foreseen what the program reads.
	maxMisses = 8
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
	case <-g.waiting:
	case <-time.After(Period):
	case <-ctx.Done():
	}
	return context.Cause(ctx)
}
