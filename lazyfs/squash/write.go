package squash

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"slices"

	"github.com/klauspost/compress/zlib"
	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/lazyfs/tree"
)

const (
	// batchSize is how much data a worker compresses at a time. Each batch decompresses part of a span twice.
	batchSize = 8 << 20
	// level trades some size for several times the speed of mksquashfs.
	level = 3
)

// A LayerReader fills p from an offset in a decompressed layer. One goroutine calls it, mostly with rising offsets.
type LayerReader func(ctx context.Context, layer int, off int64, p []byte) error

// Write writes the tree of t as a squashfs whose data is compressed with zlib, which every squashfs reader supports. It
// runs one worker for each reader. The superblock is known only at the end: Write returns it, and the caller stores it
// over the first bytes.
func Write(ctx context.Context, w io.Writer, t *tree.Table, p tree.Presentation, readers []LayerReader) (superblock []byte, err error) {
	e := newEncoder(t, p)
	e.packed = make([]packedFile, t.Len())
	if _, err := w.Write(make([]byte, e.im.Size)); err != nil {
		return nil, err
	}
	if err := e.writeData(ctx, w, readers); err != nil {
		return nil, err
	}
	dataEnd := e.im.Size
	im, err := e.tables()
	if err != nil {
		return nil, err
	}
	tail := make([]byte, im.Size-dataEnd)
	copy(tail[up(dataEnd)-dataEnd:], im.Meta[superSize:])
	_, err = w.Write(tail)
	return im.Meta[:superSize], err
}

// A packedFile is where a file's compressed blocks are.
type packedFile struct {
	start, holes int64
	sizes        []uint32 // as in the inode
}

func (e *encoder) packedFile(r tree.Row, a tree.Attr, xattrs uint32) {
	f := e.packed[r]
	e.inodes = appendFileHead(e.inodes, a, f.start, f.holes, xattrs)
	for _, size := range f.sizes {
		e.inodes = le.AppendUint32(e.inodes, size)
	}
}

type block struct {
	row      tree.Row
	off, len int64
	size     uint32 // as in the inode; 0 for a hole
}

// A batch is a run of blocks that one worker compresses.
type batch struct {
	blocks []block
	data   bytes.Buffer
	done   chan struct{}
}

// writeData compresses batches in parallel and writes them in order.
func (e *encoder) writeData(ctx context.Context, w io.Writer, readers []LayerReader) error {
	g, ctx := errgroup.WithContext(ctx)
	work, ordered := make(chan *batch), make(chan *batch, 2*len(readers))
	g.Go(func() error {
		defer close(work)
		defer close(ordered)
		for b := range e.batches {
			for _, to := range []chan *batch{ordered, work} {
				select {
				case to <- b:
				case <-ctx.Done():
					return context.Cause(ctx)
				}
			}
		}
		return nil
	})
	for _, read := range readers {
		g.Go(func() error { return e.compress(ctx, work, read) })
	}
	g.Go(func() error {
		for b := range ordered {
			select {
			case <-b.done:
			case <-ctx.Done():
				return context.Cause(ctx)
			}
			e.record(b.blocks)
			if _, err := b.data.WriteTo(w); err != nil {
				return err
			}
		}
		return nil
	})
	return g.Wait()
}

// batches yields the blocks of all files in the order of their layers, so that those are decompressed front to back.
func (e *encoder) batches(yield func(*batch) bool) {
	var rows []tree.Row
	for r := range tree.Row(e.t.Len()) {
		if a := e.t.Attr(r, e.look); typeOf[a.Mode&modeType] == typeFile && a.Size > 0 {
			rows = append(rows, r)
		}
	}
	slices.SortStableFunc(rows, func(a, b tree.Row) int {
		x, y := e.t.Extent(a, 0), e.t.Extent(b, 0)
		return cmp.Or(cmp.Compare(x.Layer, y.Layer), cmp.Compare(x.Offset, y.Offset))
	})
	b, filled := &batch{done: make(chan struct{})}, int64(0)
	for _, r := range rows {
		for off, size := int64(0), e.t.Size(r); off < size; off += blockSize {
			n := min(blockSize, size-off)
			b.blocks = append(b.blocks, block{row: r, off: off, len: n})
			filled += n
			if filled < batchSize {
				continue
			}
			if !yield(b) {
				return
			}
			b, filled = &batch{done: make(chan struct{})}, 0
		}
	}
	yield(b)
}

func (e *encoder) compress(ctx context.Context, work <-chan *batch, read LayerReader) error {
	z, err := zlib.NewWriterLevel(nil, level)
	if err != nil {
		return err
	}
	buf, zeros := make([]byte, blockSize), make([]byte, blockSize)
	for b := range work {
		for i := range b.blocks {
			k := &b.blocks[i]
			data := buf[:k.len]
			if err := e.readBlock(ctx, read, k.row, data, k.off); err != nil {
				return err
			}
			if bytes.Equal(data, zeros) { // only whole blocks: old readers mishandle a sparse tail
				continue
			}
			before := b.data.Len()
			z.Reset(&b.data)
			_, _ = z.Write(data) // to memory
			_ = z.Close()
			k.size = uint32(b.data.Len() - before)
			if int64(k.size) >= k.len {
				b.data.Truncate(before)
				b.data.Write(data)
				k.size = uint32(k.len) | whole
			}
		}
		close(b.done)
	}
	return nil
}

func (e *encoder) readBlock(ctx context.Context, read LayerReader, r tree.Row, p []byte, off int64) error {
	for len(p) > 0 {
		x := e.t.Extent(r, off)
		if x.Len <= 0 {
			return tree.ErrCorrupt
		}
		part := p[:min(int64(len(p)), x.Len)]
		if x.Layer < 0 {
			clear(part)
		} else if err := read(ctx, x.Layer, x.Offset, part); err != nil {
			return err
		}
		p, off = p[len(part):], off+int64(len(part))
	}
	return nil
}

// record notes where the blocks of the next batch are in the file.
func (e *encoder) record(blocks []block) {
	for _, k := range blocks {
		f := &e.packed[k.row]
		if k.off == 0 {
			f.start = e.im.Size
		}
		if k.size == 0 {
			f.holes += k.len
		}
		f.sizes = append(f.sizes, k.size)
		e.im.Size += int64(k.size &^ whole)
	}
}
