package ztoc

import (
	"bufio"
	"context"
	"crypto/sha256"
	"fmt"
	"hash"
	"io"
	"slices"
	"strings"
)

// Reader gives the inflated bytes of spans lo to hi, the last one not among them, each inflated by itself from the layer's blob, as a mount does.
func (z *Ztoc) Reader(ctx context.Context, blob io.ReaderAt, lo, hi int) io.Reader {
	return &spanReader{ctx: ctx, z: z, blob: blob, next: lo, stop: hi}
}

type spanReader struct {
	ctx        context.Context
	z          *Ztoc
	blob       io.ReaderAt
	in, out    []byte
	next, stop int
	rest       []byte
}

func (r *spanReader) Read(p []byte) (int, error) {
	for len(r.rest) == 0 {
		if r.next >= r.stop {
			return 0, io.EOF
		}
		if err := r.ctx.Err(); err != nil {
			return 0, context.Cause(r.ctx)
		}
		s := r.z.Span(r.next)
		r.in, r.out = sized(r.in, s.Blob.Len()), sized(r.out, s.Out.Len())
		if _, err := r.blob.ReadAt(r.in, s.Blob.Start); err != nil {
			return 0, fmt.Errorf("span %d: %w", r.next, err)
		}
		if err := r.z.Inflate(r.out, r.next, r.in); err != nil {
			return 0, fmt.Errorf("span %d, bytes %s of the layer: %w", r.next, s.Blob, err)
		}
		r.rest = r.out
		r.next++
	}
	n := copy(p, r.rest)
	r.rest = r.rest[n:]
	return n, nil
}

func sized(b []byte, n int64) []byte {
	if int64(cap(b)) < n {
		return make([]byte, n)
	}
	return b[:n]
}

// Verify checks a table against its layer, whoever has built it and with whatever spans: that every span has its digest and inflates by itself, that what
// they give has the digest diffID (empty: not known), and that the table has that archive's files. ErrMismatch, ErrInvalid or ErrIndex say that it lies.
// It costs what building the table does. A table that a layer brings itself (Format.Chunked) does not pass: it leaves out the archive's headers. Its digest in the
// manifest proves it.
func (z *Ztoc) Verify(ctx context.Context, blob io.ReaderAt, diffID Digest) error {
	if z.Format == FormatRaw || z.Format == FormatSquashfs {
		return z.verifyByRebuilding(ctx, blob)
	}
	// What the spans give is a tar archive again, whose table must be the same.
	spans := z.Reader(ctx, blob, 0, z.NumSpans())
	if diffID != "" && z.InflatedSize == z.TarSize {
		spans = &paddedReader{r: spans, sum: sha256.New(), want: diffID}
	}
	plain, _, err := Build(bufio.NewReaderSize(spans, 1<<20), BuildOptions{Want: diffID})
	if err != nil {
		return err
	}
	return sameEntries(z, plain)
}

// A paddedReader gives a layer up to where its archive ends, which is all that SOCI's form knows of, and then as many zeros as it takes to be the layer that is
// wanted: none if no number does.
type paddedReader struct {
	r    io.Reader
	sum  hash.Hash
	want Digest
	pad  int64
	over bool // r is
}

// maxPadding bounds the zeros behind an archive, bytes. Programs fill up a record, of 10 KiB unless told otherwise.
const maxPadding = 1 << 20

func (p *paddedReader) Read(b []byte) (int, error) {
	if !p.over {
		n, err := p.r.Read(b)
		p.sum.Write(b[:n])
		if err != io.EOF {
			return n, err
		}
		p.over = true
		for pad := int64(0); pad <= maxPadding; pad += tarBlock {
			if DigestFromSum([32]byte(p.sum.Sum(nil))) == p.want {
				p.pad = pad
				break
			}
			p.sum.Write(make([]byte, tarBlock))
		}
		if n > 0 {
			return n, nil
		}
	}
	if p.pad == 0 {
		return 0, io.EOF
	}
	n := int(min(int64(len(b)), p.pad))
	clear(b[:n])
	p.pad -= int64(n)
	return n, nil
}

// sameEntries compares what both say about files and their places.
func sameEntries(z, plain *Ztoc) error {
	got, err := z.Entries()
	if err != nil {
		return err
	}
	want, err := plain.Entries()
	if err != nil {
		return err
	}
	if len(got) != len(want) {
		return fmt.Errorf("%w: it has %d files, the layer %d", ErrIndex, len(got), len(want))
	}
	for i, g := range got {
		w := want[i]
		if g.Name != w.Name || g.Type != w.Type || g.Linkname != w.Linkname || g.Size != w.Size || g.Mode != w.Mode ||
			g.UID != w.UID || g.GID != w.GID || (g.Size > 0 && g.Type == TypeReg && g.Offset != w.Offset) ||
			g.Devmajor != w.Devmajor || g.Devminor != w.Devminor || !slices.Equal(xattrs(g), xattrs(w)) || !slices.Equal(g.Sparse, w.Sparse) {
			return fmt.Errorf("%w: file %d is %.200q, mode %o, size %d at %d; in the layer %.200q, mode %o, size %d at %d", ErrIndex,
				i, g.Name, g.Mode, g.Size, g.Offset, w.Name, w.Mode, w.Size, w.Offset)
		}
	}
	return nil
}

func xattrs(e Entry) (list []Record) {
	for _, r := range e.PAX {
		if strings.HasPrefix(r.Key, XattrPrefix) {
			list = append(list, r)
		}
	}
	return list
}
