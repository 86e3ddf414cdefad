package image

import (
	"context"
	"io"
	"runtime"
	"runtime/debug"

	"github.com/muster-hpc/muster/internal/cores"
	"github.com/muster-hpc/muster/lazyfs/squash"
)

// exportWorkers returns GOMAXPROCS, or as many workers as GOMEMLIMIT and half of the cgroup's memory limit have room for.
func exportWorkers() int {
	const perWorker = 48 << 20 // two compressed batches and a span, and as much garbage
	workers := cores.WithinMemoryLimit(runtime.GOMAXPROCS(0), 2*perWorker)
	return int(max(1, min(int64(workers), debug.SetMemoryLimit(-1)/perWorker)))
}

// WriteSquashfs writes the image as a compressed squashfs, on as many cores as GOMAXPROCS and GOMEMLIMIT allow. The caller
// stores the returned superblock over the first bytes. The image must have been opened without Options.Squashfs, and
// is written fastest with Options.Export and to an *io.OffsetWriter.
func (im *Image) WriteSquashfs(ctx context.Context, w io.Writer) (superblock []byte, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	im.PrefetchAll(ctx)
	readers := make([]squash.LayerReader, exportWorkers())
	for i := range readers {
		readers[i] = im.config.LayerReader()
	}
	if im.spool != nil {
		return im.spool.Write(ctx, w, im.Table(), im.o.Presentation, readers)
	}
	return squash.Write(ctx, w, im.Table(), im.o.Presentation, readers)
}
