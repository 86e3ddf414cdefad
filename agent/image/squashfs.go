package image

import (
	"context"
	"io"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

// SquashfsName is the one file of a mount with Options.Squashfs.
const SquashfsName = "image.sqsh"

// configureSquashfs completes the configuration for a squashfs file.
func (im *Image) configureSquashfs() {
	im.config.Backing = nil // of the whole image in one file
	// What readers of the file touch is not what readers of the tree do, but better than nothing the first time.
	known := im.keptProfile()
	if len(im.config.Layers) > len(im.Layers)+1 {
		im.startKey += " with runtime files" // which renumber the layers
	}
	im.startKey = store.Key("squashfs " + im.startKey)
	if len(known) > 0 && len(im.keptProfile()) == 0 {
		if err := im.o.Store.PutBytes(store.KindProfile, im.startKey, known); err != nil {
			im.o.notCached("cannot cache the startup profile", err)
		}
	}
}

// A throughFile reads files of the image's tree out of the squashfs file, which is all that its server has.
type throughFile struct {
	Server
	im     *Image
	file   tree.Row
	layers []int64 // where each begins in the file
}

func (im *Image) throughFile(s Server) throughFile {
	t := throughFile{Server: s, im: im, layers: make([]int64, len(im.tree.Root.Layers()))}
	t.file, _ = im.tree.Served.Lookup(tree.Root, []byte(SquashfsName))
	for at := int64(0); at < im.tree.Served.Size(t.file); {
		e := im.tree.Served.Extent(t.file, at)
		if e.Layer >= 0 && e.Layer < len(t.layers) && t.layers[e.Layer] == 0 { // later ones are of files with holes
			t.layers[e.Layer] = at
		}
		at += e.Len
	}
	return t
}

func (t throughFile) ReadFile(ctx context.Context, row tree.Row, p []byte, off int64) (n int, err error) {
	for n < len(p) {
		e := t.im.tree.Root.Extent(row, off+int64(n))
		if e.Len <= 0 {
			return n, io.EOF
		}
		part := p[n:][:min(int64(len(p)-n), e.Len)]
		if e.Layer < 0 {
			clear(part)
		} else if _, err := t.Server.ReadFile(ctx, t.file, part, t.layers[e.Layer]+e.Offset); err != nil {
			return n, err
		}
		n += len(part)
	}
	return n, nil
}

// tableBytes are bytes of a table as a layer: in spans, as they are. They were checked when the table was opened.
type tableBytes []byte

const tableSpan = 64 << 10

var _ lazyfs.Ztoc = tableBytes(nil)

func (b tableBytes) NumSpans() int { return (len(b) + tableSpan - 1) / tableSpan }

func (b tableBytes) Span(i int) ztoc.Span {
	r := ztoc.Range{Start: int64(i) * tableSpan, End: min(int64(i+1)*tableSpan, int64(len(b)))}
	return ztoc.Span{Index: i, Blob: r, Out: r}
}

func (b tableBytes) SpansOf(out ztoc.Range) (lo, hi int) {
	if out.Empty() || out.Start < 0 || out.Start >= int64(len(b)) {
		return 0, 0
	}
	return int(out.Start / tableSpan), int((min(out.End, int64(len(b))) + tableSpan - 1) / tableSpan)
}

func (b tableBytes) Inflate(dst []byte, _ int, blob []byte) error {
	copy(dst, blob)
	return nil
}
