package squash

import (
	"bufio"
	"io"

	"golang.org/x/sync/errgroup"
)

const (
	maxWriters = 8
	// writeSize is large because parallel file systems prefer few large writes.
	writeSize = 1 << 20
)

// A batchWriter appends batches to a file, several at a time if the file allows that.
type batchWriter struct {
	w       io.Writer
	buffers chan *bufio.Writer // the idle ones
}

// newBatchWriter allows a writer for every two workers that compress. Each holds on to a batch.
func newBatchWriter(w io.Writer, workers int) batchWriter {
	b := batchWriter{w, make(chan *bufio.Writer, max(1, min(workers/2, maxWriters)))}
	for range cap(b.buffers) {
		b.buffers <- bufio.NewWriterSize(nil, writeSize)
	}
	return b
}

// write appends blocks of size bytes in all. It may leave the work to a goroutine of g.
func (b batchWriter) write(g *errgroup.Group, blocks []block, size int64) error {
	file, hasOffsets := b.w.(*io.OffsetWriter)
	if !hasOffsets || cap(b.buffers) == 1 {
		return b.writeThrough(<-b.buffers, b.w, blocks)
	}
	end, err := file.Seek(size, io.SeekCurrent)
	if err != nil {
		return err
	}
	buffer := <-b.buffers
	g.Go(func() error { return b.writeThrough(buffer, io.NewOffsetWriter(file, end-size), blocks) })
	return nil
}

// writeThrough writes blocks to w, and then gives the buffer back.
func (b batchWriter) writeThrough(buffer *bufio.Writer, w io.Writer, blocks []block) error {
	defer func() { b.buffers <- buffer }()
	buffer.Reset(w)
	for _, k := range blocks {
		_, _ = buffer.Write(k.data) // Flush returns the error
	}
	return buffer.Flush()
}
