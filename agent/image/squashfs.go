package image

import (
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/squash"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

// SquashfsName is the one file of a mount with Options.Squashfs.
//
// Its table is one of a tree with a single file, whose runs are the image's layers and, behind the last layer, what squash.New made. That
// lies in the table itself, so the servers of a mount that follow each other have the same.
const SquashfsName = "image.sqsh"

func (im *Image) squashfsKey(views []*view) string {
	return store.Key(fmt.Sprintf("squashfs 1 %s %+v", im.o.scoped(tableKeyWith(views, im.o.extraFiles())), im.o.Presentation))
}

// openSquashfs has the mount show the squashfs file of im.table.
func (im *Image) openSquashfs(views []*view) error {
	if im.file != nil {
		_ = im.file.Close() // it stays mapped
	}
	var err error
	im.served, im.file, err = im.keptTable(im.squashfsKey(views), func(w io.Writer) error {
		s, err := squash.New(im.table, im.o.Presentation)
		if err != nil {
			return err
		}
		meta := ztoc.BlobRef{Digest: ztoc.DigestOf(s.Meta), Size: int64(len(s.Meta))}
		return tree.WriteFile(w, tree.File{
			Name: SquashfsName, Size: s.Size, Runs: s.Runs, Meta: slices.Concat(im.table.Meta(), s.Meta),
			Layers: append(append([]tree.LayerRef(nil), im.table.Layers()...), tree.LayerRef{Blob: meta, Size: meta.Size}),
		})
	})
	return err
}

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
			im.o.notKept("cannot cache the startup profile", err)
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
	t := throughFile{Server: s, im: im, layers: make([]int64, len(im.table.Layers()))}
	t.file, _ = im.served.Lookup(tree.Root, []byte(SquashfsName))
	for at := int64(0); at < im.served.Size(t.file); {
		e := im.served.Extent(t.file, at)
		if e.Layer >= 0 && e.Layer < len(t.layers) && t.layers[e.Layer] == 0 { // later ones are of files with holes
			t.layers[e.Layer] = at
		}
		at += e.Len
	}
	return t
}

func (t throughFile) ReadFile(ctx context.Context, row tree.Row, p []byte, off int64) (n int, err error) {
	for n < len(p) {
		e := t.im.table.Extent(row, off+int64(n))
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
