package origin

import (
	"context"
	"errors"
	"io"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/ztoc"
)

// A witnessed fileHandle is on a file system, whose attributes may not tell whether a file has changed.
type witnessed interface {
	SetWitness(of func(ztoc.Range) userfile.Witness)
	Compare(ctx context.Context, off int64) error
}

// watch connects h, from which img is read, to the history of its layers. Those with a content digest need none.
func (f *File) watch(h fileHandle, img Image) {
	w, ok := h.(witnessed)
	if !ok || f.o.History == nil {
		return
	}
	w.SetWitness(func(file ztoc.Range) userfile.Witness {
		for d, at := range img.File.Layers {
			if d.IsIdentity() && at.Contains(file) {
				within := ztoc.Range{Start: file.Start - at.Start, End: file.End - at.Start}
				return layerWitness{f, ztoc.BlobRef{Digest: d, Size: at.Len()}, within}
			}
		}
		return nil
	})
}

// A layerWitness is the userfile.Witness of the file in a range of a layer.
type layerWitness struct {
	repo  *File
	layer ztoc.BlobRef
	at    ztoc.Range
}

func (w layerWitness) CompareLocal(ctx context.Context, current io.ReaderAt) error {
	return w.repo.o.History.CompareLocal(ctx, w.layer, w.at, meteredReaderAt{current, w.repo})
}

func (w layerWitness) CompareRemote(ctx context.Context) error {
	return w.repo.o.History.CompareRemote(ctx, w.layer.Digest, w.at.Start)
}

type meteredReaderAt struct {
	io.ReaderAt
	repo *File
}

func (m meteredReaderAt) ReadAt(p []byte, off int64) (int, error) {
	n, err := m.ReaderAt.ReadAt(p, off)
	m.repo.read.Add(int64(n))
	return n, err
}

// Compare returns ErrFileChanged unless the file at an offset of a layer has the bytes that this node has read or cached.
func (f *File) Compare(ctx context.Context, layer ztoc.Digest, off int64) error {
	at, img, err := f.locate(ctx, layer)
	if err != nil {
		return err
	}
	if off < 0 || off >= at.Len() {
		return usage(string(layer), "the offset is outside this blob", "")
	}
	h, release, err := f.handle(ctx, img)
	if err != nil {
		return err
	}
	defer func() { _ = release() }() // it was only read
	if w, ok := h.(witnessed); ok {
		return f.classify(w.Compare(ctx, at.Start+off))
	}
	return nil
}

// byCachedNames calls describe with the names of layers that have identity digests. It prefers those under which they are
// cached, unless the reference is pinned to their own.
func (r fileResolver) byCachedNames(ctx context.Context, path string, layers []userfile.Layer, describe func([]ztoc.Digest) (Image, error)) (Image, error) {
	var own []ztoc.Digest
	for _, l := range layers {
		own = append(own, l.Digest)
	}
	history := r.repo.o.History
	if history == nil || r.repo.ref.URL != "" {
		return describe(own)
	}
	if r.repo.ref.Digest != "" {
		img, err := describe(own)
		if !errors.Is(err, errOtherDigest) {
			return img, err
		}
	}
	return describe(history.Names(ctx, path, r.repo.uid(), layers))
}
