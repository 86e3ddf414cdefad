// Package ztocfile inspects layer index (zTOC) files and reads layers through them, for muster ztoc.
package ztocfile

import (
	"context"
	"fmt"
	"io"
	"os"
	"path"
	"strings"
	"text/tabwriter"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/ztoc"
)

// Summary is a ztoc in numbers.
type Summary struct {
	Format   string      `json:"format"`
	Tool     string      `json:"tool"`
	Blob     ztoc.Digest `json:"blob,omitempty"`
	BlobSize int64       `json:"blob_size"`
	DiffID   ztoc.Digest `json:"diff_id,omitempty"`
	Inflated int64       `json:"inflated_size"`
	SpanSize int64       `json:"span_size"`
	Spans    int         `json:"spans"`
	Files    int         `json:"files"`
	Written  int         `json:"ztoc_size,omitempty"`
	File     string      `json:"ztoc,omitempty"`
}

// Summarize returns the totals of z.
func Summarize(z *ztoc.Ztoc) Summary {
	return Summary{
		Format: z.Format.String(), Tool: z.Tool, Blob: z.Blob, BlobSize: z.BlobSize, Inflated: z.InflatedSize,
		SpanSize: z.SpanSize, Spans: z.NumSpans(), Files: z.NumEntries(),
	}
}

// Print writes the summary as text.
func (s Summary) Print(w io.Writer) {
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	defer tw.Flush()
	if s.File != "" {
		fmt.Fprintf(tw, "ztoc\t%s, %s (%.2f%% of the layer)\n", s.File, render.Bytes(int64(s.Written)), 100*float64(s.Written)/float64(max(1, s.BlobSize)))
	}
	fmt.Fprintf(tw, "layer\t%s %s\n", s.Format, s.Blob)
	if s.DiffID != "" {
		fmt.Fprintf(tw, "diff ID\t%s\n", s.DiffID)
	}
	fmt.Fprintf(tw, "size\t%s, inflated %s\n", render.Bytes(s.BlobSize), render.Bytes(s.Inflated))
	fmt.Fprintf(tw, "spans\t%d of %s\n", s.Spans, config.Size(s.SpanSize))
	fmt.Fprintf(tw, "files\t%d\n", s.Files)
	fmt.Fprintf(tw, "built by\t%s\n", s.Tool)
}

// maxZtocFile bounds what is read as a ztoc; that of a layer of 180,000 files has 81 MB in SOCI's form.
const maxZtocFile = 2 << 30

// Read reads a ztoc in either form.
func Read(file string) (*ztoc.Ztoc, error) {
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, maxZtocFile))
	if err != nil {
		return nil, err
	}
	z, packed := ztoc.Unpack(b)
	if packed == nil {
		return z, nil
	}
	z, err = ztoc.DecodeSOCI(b)
	if err != nil {
		return nil, fmt.Errorf("%s: neither muster's form (%w) nor SOCI's (%w)", file, packed, err)
	}
	return z, nil
}

type spanRow struct {
	Index int      `json:"index"`
	Blob  [2]int64 `json:"blob"`
	Out   [2]int64 `json:"out"`
}

type fileRow struct {
	Name   string `json:"name"`
	Type   string `json:"type"`
	Mode   string `json:"mode"`
	Owner  string `json:"owner"`
	Size   int64  `json:"size"`
	Offset int64  `json:"offset"`
	Link   string `json:"link,omitempty"`
}

var typeNames = [...]string{"reg", "dir", "symlink", "hardlink", "char", "block", "fifo"}

// A Listing is a summary with, optionally, all spans and files.
type Listing struct {
	Summary
	SpanList []spanRow `json:"span_list,omitempty"`
	FileList []fileRow `json:"file_list,omitempty"`
}

// List describes z.
func List(z *ztoc.Ztoc, spans, files bool) (l Listing, err error) {
	l.Summary = Summarize(z)
	if spans {
		for i := range z.NumSpans() {
			s := z.Span(i)
			l.SpanList = append(l.SpanList, spanRow{i, [2]int64{s.Blob.Start, s.Blob.End}, [2]int64{s.Out.Start, s.Out.End}})
		}
	}
	if !files {
		return l, nil
	}
	entries, err := z.Entries()
	for _, e := range entries {
		mode, owner := fmt.Sprintf("%04o", e.Mode&0o7777), fmt.Sprintf("%d:%d", e.UID, e.GID)
		l.FileList = append(l.FileList, fileRow{e.Name, typeNames[e.Type], mode, owner, e.Size, e.Offset, e.Linkname})
	}
	return l, err
}

// Print writes the listing as text.
func (l Listing) Print(w io.Writer) {
	l.Summary.Print(w)
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	defer tw.Flush()
	for _, s := range l.SpanList {
		fmt.Fprintf(tw, "span %d\tlayer [%d, %d)\tdecompressed [%d, %d)\n", s.Index, s.Blob[0], s.Blob[1], s.Out[0], s.Out[1])
	}
	for _, f := range l.FileList {
		link := ""
		if f.Link != "" {
			link = " -> " + printable(f.Link)
		}
		fmt.Fprintf(tw, "%s\t%s\t%s\t%d\t%s%s\n", f.Type, f.Mode, f.Owner, f.Size, printable(f.Name), link)
	}
}

// printable keeps a layer's names from writing control characters to a terminal.
func printable(s string) string {
	q := fmt.Sprintf("%q", s)
	if q == `"`+s+`"` {
		return s
	}
	return q
}

// OpenLayer opens a layer's file and its ztoc.
func OpenLayer(zfile, lfile string) (*ztoc.Ztoc, *os.File, error) {
	z, err := Read(zfile)
	if err != nil {
		return nil, nil, err
	}
	f, err := os.Open(lfile)
	if err != nil {
		return nil, nil, err
	}
	st, err := f.Stat()
	if err == nil && st.Size() != z.BlobSize {
		err = fmt.Errorf("%s has %d bytes, but the ztoc describes a layer of %d: %w", lfile, st.Size(), z.BlobSize, ztoc.ErrMismatch)
	}
	if err != nil {
		_ = f.Close()
		return nil, nil, err
	}
	return z, f, nil
}

// Find is the last entry of that name, since later ones replace earlier ones; hard links are followed.
func Find(z *ztoc.Ztoc, name string) (e ztoc.Entry, err error) {
	entries, err := z.Entries()
	if err != nil {
		return e, err
	}
	clean := func(s string) string { return strings.TrimPrefix(path.Clean("/"+s), "/") }
	want := clean(name)
	for range len(entries) + 1 {
		found := -1
		for i := range entries {
			if clean(entries[i].Name) == want {
				found = i
			}
		}
		if found < 0 {
			return e, fmt.Errorf("%s: %w", want, os.ErrNotExist)
		}
		e = entries[found]
		switch e.Type {
		case ztoc.TypeReg:
			return e, nil
		case ztoc.TypeHardlink:
			// The target is an earlier entry: what comes later cannot be meant.
			want, entries = clean(e.Linkname), entries[:found]
		default:
			return e, fmt.Errorf("%s is a %s, not a regular file", want, typeNames[e.Type])
		}
	}
	return e, fmt.Errorf("%s: too many hard links in a row", name)
}

// Copy writes the content of e, decompressing only the spans that hold it.
func Copy(ctx context.Context, w io.Writer, z *ztoc.Ztoc, layer io.ReaderAt, e ztoc.Entry) error {
	extents := e.Sparse
	if extents == nil {
		extents = []ztoc.Extent{{Offset: e.Offset, Len: e.Size}}
	}
	at := int64(0)
	for _, x := range extents {
		if err := zeros(w, x.FileOff-at); err != nil {
			return err
		}
		lo, hi := z.SpansOf(ztoc.Range{Start: x.Offset, End: x.Offset + x.Len})
		if lo < hi {
			r := z.Reader(ctx, layer, lo, hi)
			if _, err := io.CopyN(io.Discard, r, x.Offset-z.Span(lo).Out.Start); err != nil {
				return err
			}
			if _, err := io.CopyN(w, r, x.Len); err != nil {
				return err
			}
		}
		at = x.FileOff + x.Len
	}
	return zeros(w, e.Size-at)
}

// zeros writes a hole.
func zeros(w io.Writer, n int64) error {
	buf := make([]byte, min(max(n, 0), 64<<10))
	for n > 0 {
		m, err := w.Write(buf[:min(n, int64(len(buf)))])
		if err != nil {
			return err
		}
		n -= int64(m)
	}
	return nil
}
