package layerindex

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"runtime"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/internal/source/imagefile"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/cores"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	// From hugeLayer on, spans are hugeSpan by default: an index is in memory while it is built, and with small spans
	// that of 20 GB would take 200 MB.
	hugeLayer = 4 << 30
	hugeSpan  = 4 << 20
	// bytesPerCore is how much of a layer it takes to make another core's buffers worthwhile.
	bytesPerCore = 8 << 20
	// hashingCores are busy receiving and hashing a layer while it is decompressed.
	hashingCores = 2
)

// MaxWorkers limits the layers that a process indexes at once, and the cores for one layer, to what its cgroup has memory for.
var MaxWorkers = sync.OnceValue(func() int {
	const perWorker = 128 << 20 // the buffers of one layer and of one core, and as much garbage
	return cores.WithinMemoryLimit(32, perWorker)
})

// Cores shares cores among layers of total bytes in proportion to their size, so that they finish together. A layer
// that outweighs all others is soon alone, and gets every core that it can use.
func Cores(size, total int64, cores int) int {
	share := int64(cores)
	if 2*size <= total {
		share = size * share / max(total, 1)
	}
	return int(max(1, min(share, 1+size/bytesPerCore)))
}

// speculatingCores limits a gzip layer's share of all cores to the spare ones. Several cores have to decompress it
// speculatively, which is extra work.
func speculatingCores(share, cores int) int { return max(1, min(share, cores-hashingCores)) }

// A Source supplies the bytes of a layer.
type Source struct {
	// Open returns the layer from its start, waiting for bytes that have not arrived.
	Open func(context.Context) (io.ReadCloser, error)
	// At gives random access, which only a squashfs needs.
	At io.ReaderAt
	// Repair is called when attempt number try, from 1, met corrupt data. It returns nil to try again. Nil: give up.
	Repair func(ctx context.Context, try int, cause error) error
}

// A Builder builds the indexes of layers.
type Builder struct {
	Cache     *store.Store // receives derived blobs and file digests
	SpanSize  int64        // decompressed bytes between seek points; 0: the default
	SOCISpan  int64        // see ztoc.BuildOptions.SOCISpanSize
	Tool      string       // recorded in the index
	Cores     int
	NoDigests bool                       // compute no file digests
	Progress  func(blob, inflated int64) // may be nil
	Log       *slog.Logger
	// Contents, unless nil, is called before each pass over a layer, and returns its ztoc.BuildOptions.Contents.
	Contents func() func(off, size int64, content io.Reader)
}

// Index indexes a layer in one pass, which also verifies its digest. A layer without seek points is ztoc.ErrNoRestart,
// possibly before all of it was read. Of a layer with an identity digest, only the metadata is read.
func (b Builder) Index(ctx context.Context, l origin.Descriptor, src Source) (*ztoc.Ztoc, error) {
	if l.Digest.IsIdentity() {
		return b.index(l, nil, src.At)
	}
	return src.read(ctx, func(stream io.Reader) (*ztoc.Ztoc, error) { return b.index(l, stream, src.At) })
}

// Build is Index, but caches a seekable blob for a layer without seek points, and returns the index of that. Its Blob
// is then not the layer's digest.
func (b Builder) Build(ctx context.Context, l origin.Descriptor, src Source) (*ztoc.Ztoc, error) {
	if l.Digest.IsIdentity() {
		return b.Index(ctx, l, src)
	}
	var drain sync.WaitGroup
	defer drain.Wait()
	return src.read(ctx, func(stream io.Reader) (*ztoc.Ztoc, error) {
		z, err := b.index(l, stream, src.At)
		if !errors.Is(err, ztoc.ErrNoRestart) {
			return z, err
		}
		// Keep the download going: closing the stream would drop the bytes in flight. read ends the copy.
		drain.Go(func() { _, _ = io.Copy(io.Discard, stream) })
		again, err := src.Open(ctx)
		if err != nil {
			return nil, err
		}
		defer again.Close()
		return b.derive(l, again)
	})
}

// read runs build over the layer, and again after corrupt data has been repaired.
func (src Source) read(ctx context.Context, build func(io.Reader) (*ztoc.Ztoc, error)) (*ztoc.Ztoc, error) {
	for try := 1; ; try++ {
		stream, err := src.Open(ctx)
		if err != nil {
			return nil, err
		}
		z, err := build(stream)
		_ = stream.Close()
		// Corrupt data may still decode, and intact data may be malformed: only fetching it again tells which it is.
		corrupt := errors.Is(err, ztoc.ErrMismatch) || errors.Is(err, ztoc.ErrInvalid)
		if !corrupt || src.Repair == nil {
			return z, err
		}
		if err := src.Repair(ctx, try, err); err != nil {
			return nil, err
		}
	}
}

func (b Builder) options(l origin.Descriptor) ztoc.BuildOptions {
	o := ztoc.BuildOptions{SpanSize: b.SpanSize, Tool: b.Tool, Want: l.Digest, Cores: b.Cores, Progress: b.Progress}
	if strings.HasSuffix(l.MediaType, "zstd") {
		o.StopEarly = true // often a single frame
	} else {
		o.Cores = speculatingCores(b.Cores, runtime.GOMAXPROCS(0))
	}
	if o.SpanSize == 0 && l.Size > hugeLayer {
		o.SpanSize = hugeSpan
	}
	if b.Contents != nil {
		o.Contents = b.Contents()
	}
	return o
}

func (b Builder) index(l origin.Descriptor, stream io.Reader, at io.ReaderAt) (*ztoc.Ztoc, error) {
	if l.Digest.IsIdentity() && l.Content.Format == 0 {
		return nil, fmt.Errorf("%w: a tar layer with an identity digest", ztoc.ErrUnsupported)
	}
	switch l.Content.Format {
	case ztoc.FormatRaw:
		return ztoc.BuildRaw(stream, l.Size, b.options(l))
	case ztoc.FormatSquashfs:
		if at == nil {
			return nil, fmt.Errorf("%w: indexing a squashfs needs random access", ztoc.ErrUnsupported)
		}
		root, _, err := imagefile.OpenRoot(io.NewSectionReader(at, 0, l.Size))
		if err != nil {
			return nil, err
		}
		// The parser's many small reads would each be a request.
		tables := root.Metadata()
		if err := fetchAll(io.NewSectionReader(at, tables.Start, tables.Len())); err != nil {
			return nil, err
		}
		return root.Build(stream, b.options(l))
	}
	o := b.options(l)
	o.SOCISpanSize = b.SOCISpan
	o.FileDigests = b.Cache != nil && l.Size >= MinDigested && !b.NoDigests
	z, _, err := ztoc.Build(stream, o)
	if err != nil {
		return nil, err
	}
	z.Blob = cmp.Or(z.Blob, l.Digest)
	if o.FileDigests { // they only save transfers
		_ = In(b.Cache).PutDigests(l.Digest, Trusted, z.FileDigests().Encode())
	}
	return z, nil
}

func fetchAll(r *io.SectionReader) error {
	buf := make([]byte, min(r.Size(), 4<<20))
	for {
		if _, err := r.Read(buf); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
	}
}

// Reframe writes the seekable blob of a layer without seek points to w, and returns its index. The same layer gives
// the same blob, but only with the same version of the zstd encoder.
func (b Builder) Reframe(w io.Writer, l origin.Descriptor, layer io.Reader) (*ztoc.Ztoc, error) {
	z, _, err := ztoc.Derive(layer, w, b.options(l))
	return z, err
}

// Prepare caches the seekable blob and the trusted index of a layer without seek points, unless there are both.
func (b Builder) Prepare(l origin.Descriptor, layer io.Reader) error {
	loader := In(b.Cache).Loader()
	defer loader.Close()
	if _, err := loader.Load(l, Trusted); err == nil {
		return nil
	}
	z, err := b.derive(l, layer)
	if err != nil {
		return err
	}
	if _, err := loader.Save(l, Trusted, z); err != nil { // the mount derives it again
		b.Log.Debug("cannot cache a layer index", "layer", l.Digest, "cause", err)
	}
	return nil
}

// derive is Reframe into the cache.
func (b Builder) derive(l origin.Descriptor, layer io.Reader) (*ztoc.Ztoc, error) {
	// The blob's digest is known only at its end, so it first goes to a file without a name.
	// Write the blob to an unlinked temporary file first, because its digest is known only after it is written. Do not use O_TMPFILE,
	// because network file systems lack it.
	tmp, err := os.CreateTemp(b.Cache.Dir(), "derived-")
	if err != nil {
		return nil, err
	}
	defer tmp.Close()
	_ = os.Remove(tmp.Name())
	z, err := b.Reframe(tmp, l, layer)
	if errors.Is(err, unix.ENOSPC) {
		return nil, fmt.Errorf("%w %s: a layer without seek points needs twice its %d bytes; free space on that disk, or push the image "+
			"with gzip from pigz, or zstd:chunked", store.ErrNoSpace, b.Cache.Dir(), l.Size)
	}
	if err != nil {
		return nil, err
	}
	return z, b.cacheBlob(tmp, ztoc.BlobRef{Digest: z.Blob, Size: z.BlobSize})
}

func (b Builder) cacheBlob(f *os.File, ref ztoc.BlobRef) error {
	blob, err := b.Cache.Blob(ref)
	if err != nil {
		return err
	}
	defer blob.Close()
	buf := make([]byte, 1<<20)
	for off := int64(0); off < ref.Size; off += int64(len(buf)) {
		chunk := buf[:min(int64(len(buf)), ref.Size-off)]
		if _, err := f.ReadAt(chunk, off); err != nil {
			return err
		}
		// Where that is supported, the disk need not hold the blob twice.
		_ = unix.Fallocate(int(f.Fd()), unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, off, int64(len(chunk)))
		switch err := blob.WriteAt(chunk, off); {
		case errors.Is(err, store.ErrNoSpace): // reads will be slow, but not wrong
			b.Log.Warn("cannot cache a derived blob; every read of its layer starts from the beginning",
				"blob", ref.Digest, "bytes", ref.Size, "cause", err)
			return nil
		case err != nil:
			return fmt.Errorf("caching a derived blob: %w", err)
		}
	}
	return nil
}
