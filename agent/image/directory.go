package image

import (
	"context"
	"io"

	"github.com/muster-hpc/muster/agent/fetch"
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
