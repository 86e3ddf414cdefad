package ztoc

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"io"

	"github.com/muster-hpc/muster/ztoc/twosum"
)

// BuildRaw builds the index of a blob that is a single file, such as the weights of a model. The index has no
// entries: the name of the file is in the manifest. Of the options it uses SpanSize, Tool, Want and Progress.
//
// If o.Want is an identity digest, nothing is read, and r may be nil.
func BuildRaw(r io.Reader, size int64, o BuildOptions) (*Ztoc, error) {
	z, err := newIndex(FormatRaw, size, o)
	if err != nil {
		return nil, err
	}
	if size/z.SpanSize >= maxSpans {
		return nil, fmt.Errorf("%w: more than %d spans", ErrUnsupported, maxSpans)
	}
	var rows []row
	for at := int64(0); at < size; at += z.SpanSize {
		n := uint32(min(z.SpanSize, size-at))
		rows = append(rows, row{out: at, blob: at, outLen: n, blobLen: n})
	}
	if z.toc, err = packEntries(nil); err != nil {
		return nil, err
	}
	return z, z.hashSpans(r, rows, o)
}

// identify completes z with rows that have no digests.
func (z *Ztoc) identify(blob Digest, rows []row) error {
	z.Blob = blob
	for _, r := range rows {
		z.rows = r.append(z.rows)
		z.InflatedSize += int64(r.outLen)
	}
	return z.check()
}

func newIndex(f Format, size int64, o BuildOptions) (*Ztoc, error) {
	z := &Ztoc{Tool: o.Tool, Format: f, BlobSize: size, SpanSize: cmp.Or(o.SpanSize, DefaultSpanSize)}
	if z.SpanSize < 4<<10 || z.SpanSize > maxSpan {
		return nil, fmt.Errorf("%w: span size %d", ErrInvalid, z.SpanSize)
	}
	return z, nil
}

// hashSpans completes z with rows, which are in blob order and do not overlap. It reads the blob once to compute
// their digests, its own and its segments, unless that is an identity digest.
func (z *Ztoc) hashSpans(r io.Reader, rows []row, o BuildOptions) error {
	if o.Want.IsIdentity() {
		return z.identify(o.Want, rows)
	}
	r = bufio.NewReaderSize(r, bufferSize)
	whole, span := sha256.New(), sha256.New()
	buf, at := make([]byte, bufferSize), int64(0)
	hashUpTo := func(end int64) error {
		for span.Reset(); at < end; {
			if at > 0 && at%segmentSize == 0 {
				z.endSegment(whole)
			}
			n, err := io.ReadFull(r, buf[:min(bufferSize, end-at, segmentSize-at%segmentSize)])
			if err != nil {
				return fmt.Errorf("reading the layer at %d: %w", at, err)
			}
			twosum.Write(whole, span, buf[:n], buf[:n])
			at += int64(n)
			if o.Progress != nil {
				o.Progress(at, z.InflatedSize)
			}
		}
		return nil
	}
	for _, row := range rows {
		if err := hashUpTo(row.blob); err != nil {
			return err
		}
		if err := hashUpTo(row.blob + int64(row.blobLen)); err != nil {
			return err
		}
		row.digest = [sha256.Size]byte(span.Sum(nil))
		z.rows = row.append(z.rows)
		z.InflatedSize += int64(row.outLen)
	}
	if err := hashUpTo(z.BlobSize); err != nil {
		return err
	}
	z.Blob = DigestFromSum([sha256.Size]byte(whole.Sum(nil)))
	if o.Want != "" && o.Want != z.Blob {
		return fmt.Errorf("%w: blob is %s, expected %s", ErrMismatch, z.Blob, o.Want)
	}
	return z.check()
}

// verifyByRebuilding is Verify for the formats that hold no tar archive.
func (z *Ztoc) verifyByRebuilding(ctx context.Context, blob io.ReaderAt) (err error) {
	blob = contextReaderAt{ctx, blob}
	stream := io.NewSectionReader(blob, 0, z.BlobSize)
	o := BuildOptions{SpanSize: z.SpanSize, Want: z.Blob}
	var want *Ztoc
	if z.Format == FormatRaw {
		want, err = BuildRaw(stream, z.BlobSize, o)
	} else {
		var s *Squashfs
		if s, err = OpenSquashfs(blob, z.BlobSize, z.TarSize); err == nil {
			want, err = s.Build(stream, o)
		}
	}
	if err != nil {
		return err
	}
	if !bytes.Equal(z.rows, want.rows) {
		return fmt.Errorf("%w: its spans differ", ErrIndex)
	}
	return sameEntries(z, want)
}

type contextReaderAt struct {
	ctx context.Context
	r   io.ReaderAt
}

func (r contextReaderAt) ReadAt(p []byte, off int64) (int, error) {
	if err := context.Cause(r.ctx); err != nil {
		return 0, err
	}
	return r.r.ReadAt(p, off)
}
