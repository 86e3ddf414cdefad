package squash

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"iter"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/lazyfs/tree"
)

const (
	// batchSize is how much data a worker compresses at a time. Each batch decompresses part of a span twice.
	batchSize = 8 << 20
	// fileCost is what a file counts for in a batch at least, so that a batch of tiny files is bounded too.
	fileCost = 512
)

// A LayerReader fills p from an offset in a decompressed layer. One goroutine calls it, mostly with rising offsets.
type LayerReader func(ctx context.Context, layer int, off int64, p []byte) error

// Write writes the tree of t as a squashfs that is compressed with zlib, which every squashfs reader supports. It
// runs one worker for each reader. The superblock is known only at the end: Write returns it, and the caller stores it
// over the first bytes. An *io.OffsetWriter gets concurrent calls of WriteAt.
func Write(ctx context.Context, w io.Writer, t *tree.Table, p tree.Presentation, readers []LayerReader) (superblock []byte, err error) {
	return new(Spool).Write(ctx, w, t, p, readers)
}

func (e *encoder) write(ctx context.Context, w io.Writer, readers []LayerReader) (superblock []byte, err error) {
	e.packed, e.deflater, e.im.Size = make([]packedFile, e.t.Len()), newDeflater(tableLevel), superSize
	rows := e.filesByLayer()
	originals, err := e.findDuplicates(ctx, rows, readers)
	if err != nil {
		return nil, err
	}
	rows = slices.DeleteFunc(rows, func(r tree.Row) bool { _, duplicate := originals[r]; return duplicate })
	if _, err := w.Write(make([]byte, e.im.Size)); err != nil {
		return nil, err
	}
	if err := e.writeData(ctx, w, rows, readers); err != nil {
		return nil, err
	}
	for duplicate, original := range originals {
		e.packed[duplicate] = e.packed[original]
	}
	dataEnd := e.im.Size
	im, err := e.tables()
	if err != nil {
		return nil, err
	}
	tail := make([]byte, im.Size-dataEnd)
	copy(tail, im.Meta[superSize:])
	_, err = w.Write(tail)
	return im.Meta[:superSize], err
}

// A packedFile is where a file's compressed blocks are.
type packedFile struct {
	location
	sizes []uint32 // as in the inode
}

func (e *encoder) packedFile(r tree.Row, a tree.Attr, xattrs uint32) {
	f := e.packed[r]
	if a.Size == 0 {
		f.fragment = noNumber
	}
	e.inodes.data = appendFileHead(e.inodes.data, a, f.location, xattrs)
	for _, size := range f.sizes {
		e.inodes.data = le.AppendUint32(e.inodes.data, size)
	}
}

// A block is a block of a large file, or all of a small one.
type block struct {
	row      tree.Row
	off, len int64
	last     bool          // of the files in a fragment
	spooled  *spooledBlock // the block, or its whole fragment, if that is compressed already
	data     []byte        // as stored; of the files in a fragment, the last one has all of it
	size     uint32        // as in the tables; 0 without data
}

func (k *block) inFragment() bool { return k.off == 0 && k.len < blockSize }

func (k *block) store(c *compressor, data []byte) {
	data, k.size = c.compress(data, k.inFragment())
	k.data = bytes.Clone(data)
}

// A batch is a run of blocks that one worker compresses.
type batch struct {
	blocks []block
	done   chan struct{}
}

// writeData compresses batches in parallel and places them in order.
func (e *encoder) writeData(ctx context.Context, w io.Writer, rows []tree.Row, readers []LayerReader) error {
	g, ctx := errgroup.WithContext(ctx)
	work, ordered := make(chan *batch), make(chan *batch, 2*len(readers))
	g.Go(func() error {
		defer close(work)
		defer close(ordered)
		for b := range e.batches(rows) {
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
	out := newBatchWriter(w, len(readers))
	g.Go(func() error {
		for b := range ordered {
			select {
			case <-b.done:
			case <-ctx.Done():
				return context.Cause(ctx)
			}
			size := e.placeBlocks(b.blocks)
			if err := out.write(g, b.blocks, size); err != nil {
				return err
			}
		}
		return nil
	})
	return g.Wait()
}

// filesByLayer returns the files with data in the order of their layers, so that those are decompressed front to back.
func (e *encoder) filesByLayer() []tree.Row {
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
	return rows
}

// blocks yields the blocks of rows in order, and whether a batch may end with each: not within a fragment.
func (e *encoder) blocks(rows []tree.Row) iter.Seq2[block, bool] {
	return func(yield func(block, bool) bool) {
		fragments := e.groupFragments(rows)
		var rest []tree.Row // of the current fragment
		var shared *spooledBlock
		for _, r := range rows {
			sums := e.spool.fingerprints(e.t, r)
			for off, size := int64(0), e.t.Size(r); off < size; off += blockSize {
				k := block{row: r, off: off, len: min(blockSize, size-off)}
				if k.inFragment() {
					if len(rest) == 0 {
						rest, shared, fragments = fragments[0], e.spool.fragment(e.t, fragments[0]), fragments[1:]
					}
					rest = rest[1:]
					k.spooled, k.last = shared, len(rest) == 0
				} else if sums != nil {
					k.spooled = e.spool.blocks[blockKey{sum: *sums[off/blockSize]}]
				}
				if !yield(k, len(rest) == 0) {
					return
				}
			}
		}
	}
}

func (e *encoder) batches(rows []tree.Row) iter.Seq[*batch] {
	return func(yield func(*batch) bool) {
		b, filled := &batch{done: make(chan struct{})}, int64(0)
		for k, mayEnd := range e.blocks(rows) {
			b.blocks = append(b.blocks, k)
			filled += max(k.len, fileCost)
			if filled < batchSize || !mayEnd {
				continue
			}
			if !yield(b) {
				return
			}
			b, filled = &batch{done: make(chan struct{})}, 0
		}
		yield(b)
	}
}

// compress gives the blocks of batches their data, from the spool or else from the layers.
func (e *encoder) compress(ctx context.Context, work <-chan *batch, read LayerReader) (err error) {
	c := newCompressor(dataLevels(e.t.Layers()))
	buf, fragment := make([]byte, blockSize), make([]byte, 0, blockSize)
	for b := range work {
		for i := range b.blocks {
			k := &b.blocks[i]
			data := buf[:k.len]
			if k.spooled == nil {
				err = e.readBlock(ctx, read, k.row, data, k.off)
			} else if k.last || !k.inFragment() {
				k.size = k.spooled.size
				k.data, err = e.spool.load(k.spooled)
			}
			switch {
			case err != nil:
				return err
			case k.spooled != nil:
			case k.last:
				k.store(c, append(fragment, data...))
				fragment = fragment[:0]
			case k.inFragment():
				fragment = append(fragment, data...)
			default:
				k.store(c, data)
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

// placeBlocks records where the blocks of the next batch go, and returns their size.
func (e *encoder) placeBlocks(blocks []block) int64 {
	start := e.im.Size
	offset := uint32(0) // in the current fragment
	for _, k := range blocks {
		f := &e.packed[k.row]
		if k.inFragment() {
			f.fragment, f.offset = uint32(len(e.fragments.data)/fragmentEntry), offset
			offset += uint32(k.len)
		} else {
			f.add(k, e.im.Size)
		}
		if k.size == 0 {
			continue
		}
		if k.inFragment() {
			e.fragments.data = le.AppendUint64(le.AppendUint64(e.fragments.data, uint64(e.im.Size)), uint64(k.size))
			offset = 0
		}
		e.im.Size += int64(len(k.data))
	}
	return e.im.Size - start
}

// add records the next block of a large file.
func (f *packedFile) add(k block, at int64) {
	if k.off == 0 {
		f.start, f.fragment = at, noNumber
	}
	if k.size == 0 {
		f.holes += k.len
	}
	f.sizes = append(f.sizes, k.size)
}
