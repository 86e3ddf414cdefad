package image

import (
	"context"
	"io"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

// directoryBlobs are the lazyfs.Blobs of a directory. A span with a file that has changed cannot be fetched, so the mount
// reads the other files in it one by one.
type directoryBlobs struct {
	withTable
	upstream fetch.Origin
}

// ReadExact reads past the chain, which would widen the range. So it caches nothing.
func (b directoryBlobs) ReadExact(ctx context.Context, blob ztoc.BlobRef, p []byte, off int64) error {
	r := ztoc.Range{Start: off, End: off + int64(len(p))}
	if b.Local(blob, r) && b.ReadAt(ctx, blob, p, off, ztoc.Demand) == nil {
		return nil
	}
	body, err := b.upstream.Blob(ctx, blob.Digest, r)
	if err != nil {
		return err
	}
	defer body.Close()
	_, err = io.ReadFull(body, p)
	return err
}

// uncachedBlobs are directoryBlobs with Options.Uncached.
type uncachedBlobs struct {
	directoryBlobs
	alone bool // no download is running that read-ahead could wait for
}

// ReadAt implements lazyfs.Blobs.
func (b uncachedBlobs) ReadAt(ctx context.Context, blob ztoc.BlobRef, p []byte, off int64, priority ztoc.Priority) error {
	if b.alone {
		priority = ztoc.Demand
	}
	return b.directoryBlobs.ReadAt(ctx, blob, p, off, priority)
}

// prefetchGrace is how long a reader waits for read-ahead, which is enough if the agent has the data.
const prefetchGrace = 50 * time.Millisecond

// AwaitPrefetch keeps the server from reading a span a second time to raise its priority.
func (b uncachedBlobs) AwaitPrefetch(ctx context.Context) bool {
	return !b.alone && await.Sleep(ctx, prefetchGrace) == nil
}

// Uncached reports whether the image was opened with Options.Uncached.
func (im *Image) Uncached() bool { return im.o.Uncached }
