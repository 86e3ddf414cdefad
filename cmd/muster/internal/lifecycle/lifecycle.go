// Package lifecycle owns an open image until it is released. Every command that serves an image in its own process takes
// the same steps:
//
//  1. Mounted starts the background work. The image prefetches what its program will probably read first. Once the program
//     has started up, the rest is downloaded, so that a long job outlives its registry. An export begins too.
//  2. Close finishes the export, abandons the download, and releases the image, its source and its cache.
//
// An agent's mounts do not use this package, because the agent's job downloads and releases their images.
package lifecycle

import (
	"context"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/startup"
)

// An Image is an open image with its background work. Its methods must not be called concurrently.
type Image struct {
	*image.Image
	Cache *store.Store
	Leave func() // ends the staging; nil for an image that was opened directly
	// Export may be set before Mounted, to write the image to another place. It is called once: when the program has had
	// the time to start, or by Close if the program ends earlier.
	Export func()

	work   sync.WaitGroup
	finish func() // waits for the export and cancels the other work; nil before Mounted
}

// Mounted starts the background work, and is called at most once. The server is nil if it replaces an earlier server of
// the mount, whose program has started already.
func (i *Image) Mounted(server image.Server) {
	ctx, cancel := context.WithCancel(context.Background())
	if server != nil {
		i.work.Go(func() { i.Guess(ctx, server) })
	}
	i.work.Go(func() { i.complete(ctx) })
	i.finish = cancel
	if i.Export != nil {
		export := sync.OnceFunc(i.Export)
		timer := time.AfterFunc(startup.Period, export)
		i.finish = func() {
			timer.Stop()
			export() // also waits for an export that the timer has started
			cancel()
		}
	}
}

// complete starts to download the rest of the image. A local image needs no registry, and files in memory would count
// against the job's limit. An export needs the whole image anyway, so its download does not wait for the program to be idle.
func (i *Image) complete(ctx context.Context) {
	if i.Resolved.Ref.IsLocal() || i.Cache.FS().Memory {
		return
	}
	if i.Export != nil || startup.WaitIdle(ctx, i.bytesRead) == nil {
		i.PrefetchAfterStartup(ctx)
	}
}

func (i *Image) bytesRead() int64 {
	fetched := i.Fetched()
	return fetched.OriginBytes + fetched.StoreBytes
}

// Close ends the background work and releases the image. No server may read from it any more.
func (i *Image) Close() error {
	defer i.Cache.Close()
	if i.Leave != nil {
		defer i.Leave()
	}
	if i.finish != nil {
		i.finish()
	}
	i.work.Wait()
	return i.Image.Close()
}
