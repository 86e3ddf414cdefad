// Package lifecycle owns an open image until it is released. Every command that serves an image in its own process takes
// the same steps:
//
//  1. Publish stores new layer indexes where other nodes can find them (publish.go).
//  2. Mounted starts the background work. It prefetches what the container's program will probably read first, and records and
//     publishes the startup profile. Once the program has started up, the rest of the image is downloaded, so that a long job
//     survives a registry outage. Mounted also starts the Export, if there is one.
//  3. Close waits for publishing and exporting to finish, cancels the download, and releases the image, its source and its cache.
//
// A scheduler kills the processes that a job leaves running, so Close may never be called. Data for later jobs is therefore
// written as early as possible.
//
// The agent does not use this package, because its own staging code downloads and releases images.
package lifecycle

import (
	"context"
	"sync"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/startup"
	"github.com/muster-hpc/muster/lazyfs"
)

// An Export writes an image to a cache on a shared file system. Only one process exports an image at a time. That process downloads the
// whole image, so the user's other nodes do not have to.
type Export interface {
	// Claim waits for this process's turn to export the image. It reports false if ctx ends first or nothing is left to export.
	Claim(ctx context.Context) bool
	// Write exports the image. It is called once, after Claim has reported true. running ends when the container's program does.
	Write(running context.Context)
}

// An Image is an open image with its background work. Its methods must not be called concurrently.
type Image struct {
	*image.Image
	Cache *store.Store
	Leave func() // stops sharing the image with the agent or other nodes; nil if the image is not shared
	// FinishRecord, if not nil, saves for reports what was fetched.
	FinishRecord func()
	// IsStoredElsewhere, if not nil, reports whether all layers are in one of the user's other caches.
	IsStoredElsewhere func() bool
	// IsCopy, if not nil, reports whether the layers need not stay in Cache after this job.
	IsCopy func() bool
	// Export may be nil. To export the image, set this field before calling Mounted. Export.Write runs once the container's program has had
	// time to start up. If the program exits sooner, Export.Write runs during Close.
	Export Export

	publishing *publishing // nil before Publish
	work       sync.WaitGroup
	finish     func() // waits for the export and cancels the other work; nil before Mounted
}

// Mounted starts the background work. Call it at most once.
//
// Pass a nil server when taking over a mount from another process. The container's program is already running in that case, so Mounted
// neither prefetches startup files nor records a startup profile.
func (i *Image) Mounted(server *lazyfs.Server) {
	working, cancelWork := context.WithCancel(context.Background())
	running, endProgram := context.WithCancel(working)
	if server != nil {
		i.work.Go(func() { i.Guess(running, server) })
		i.work.Go(func() { i.record(running, server) })
	}
	i.work.Go(func() { i.unlinkExcess(running) })
	var exporting sync.WaitGroup
	exporting.Go(func() {
		isMine := i.awaitTurn(running)
		if (isMine || running.Err() == nil) && i.canComplete() {
			// This goroutine may block if a file server is down, so Close does not wait for it.
			go i.complete(working)
		}
		if isMine {
			// Delay the export until the container's program has had time to start up, or has exited.
			_ = await.Sleep(running, startup.Period)
			i.Export.Write(running)
		}
	})
	i.finish = func() {
		endProgram()
		exporting.Wait()
		cancelWork()
	}
}

// record periodically saves the startup profile recorded so far, and notifies the publishing goroutines after each save.
func (i *Image) record(ctx context.Context, server *lazyfs.Server) {
	if i.publishing == nil {
		return
	}
	const publishedPauses = 6 // a registry keeps every version
	for pauses := 0; server.Recording() && ctx.Err() == nil; pauses++ {
		server.CheckpointProfile(ctx, i.publishing.profileGrew)
		i.publishing.profileGrew()
		if pauses < publishedPauses {
			i.publishing.readsPaused()
		}
	}
	i.publishing.profileIsFinal()
}

// awaitTurn blocks until the background download may begin, and reports whether this process should also export the image.
//
// If Export is nil, awaitTurn waits until the container's program is idle. A short command exits before then, and so does not download data
// that it never reads.
func (i *Image) awaitTurn(ctx context.Context) (exports bool) {
	if i.Export != nil {
		return i.Export.Claim(ctx)
	}
	if i.canComplete() {
		_ = startup.WaitIdle(ctx, i.bytesRead) // Ignore the error: the caller checks whether ctx has ended.
	}
	return false
}

// canComplete reports whether the rest of the image should be downloaded in the background. The download guards against a registry outage,
// so a local image does not need it. The download is also skipped if the cache is in memory, because the data would count against the job's
// memory limit.
func (i *Image) canComplete() bool { return !i.Resolved.Ref.IsLocal() && !i.Cache.FS().Memory }

// complete downloads the rest of the image. The download is postponed for as long as another cache holds all layers.
func (i *Image) complete(ctx context.Context) {
	for i.isStoredElsewhere() {
		if await.Sleep(ctx, startup.Period) != nil {
			return
		}
	}
	i.PrefetchAfterStartup(ctx)
}

func (i *Image) isStoredElsewhere() bool { return i.IsStoredElsewhere != nil && i.IsStoredElsewhere() }

func (i *Image) bytesRead() int64 {
	fetched := i.Fetched()
	return fetched.OriginBytes + fetched.StoreBytes
}

// Close stops the background work and releases the image. The caller must ensure that no server still reads from the image.
func (i *Image) Close() error {
	defer i.Cache.Close()
	if i.Leave != nil {
		defer i.Leave()
	}
	if i.FinishRecord != nil { // first, because the scheduler may soon kill this process
		i.FinishRecord()
	}
	if i.finish != nil {
		i.finish()
	}
	i.work.Wait()
	if i.publishing != nil {
		i.publishing.close()
	}
	return i.Image.Close()
}
