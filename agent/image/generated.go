package image

import (
	"context"
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image/internal/runtimefiles"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

// A table may have more layers than its image: the files of Options.RuntimeFiles, and then the metadata of a squashfs.
// Their bytes are stored in that order as the table's Meta, so a server that takes over a mount needs only the table,
// whichever version wrote it.

// extraFiles returns the files to add to the image.
func (o *opener) extraFiles() []tree.ExtraFile {
	if !o.RuntimeFiles {
		return nil
	}
	return runtimefiles.For(o.img.ConfigFile, o.Squashfs)
}

// tableKeyWith is the cache key of a table with extra files.
func tableKeyWith(views []*view, extra []tree.ExtraFile) string {
	if len(extra) == 0 {
		return tableKey(views)
	}
	return store.Key(fmt.Sprintf("%s %#v", tableKey(views), extra))
}

// tableKeys returns the keys of all root file system tables that mounts of img may have cached.
func tableKeys(img origin.Image, views []*view) []string {
	return slices.Compact([]string{
		tableKey(views),
		tableKeyWith(views, runtimefiles.For(img.ConfigFile, false)),
		tableKeyWith(views, runtimefiles.For(img.ConfigFile, true)),
	})
}

// configureGenerated adds the layers that are stored in the served table.
func (im *Image) configureGenerated() {
	refs, meta := im.served.Layers(), im.served.Meta()
	blobs := withTable{im.o.chain, map[ztoc.BlobRef]tableBytes{}}
	for i := len(im.config.Layers); i < len(refs) && refs[i].Size <= int64(len(meta)); i++ {
		ref, content := refs[i].Blob, tableBytes(meta[:refs[i].Size])
		blobs.stored[ref], meta = content, meta[len(content):]
		// A squashfs has its own profile and warm file, which cover all of its layers.
		im.config.Layers = append(im.config.Layers, lazyfs.Layer{Ref: ref, Ztoc: content, Generated: !im.o.Squashfs})
		im.config.Blobs = blobs
	}
}

// withTable is a fetch chain that also has the blobs stored in a table.
type withTable struct {
	*fetch.Chain
	stored map[ztoc.BlobRef]tableBytes
}

func (w withTable) ReadAt(ctx context.Context, ref ztoc.BlobRef, p []byte, off int64, pri ztoc.Priority) error {
	if w.stored[ref] == nil {
		return w.Chain.ReadAt(ctx, ref, p, off, pri)
	}
	copy(p, w.stored[ref][off:])
	return nil
}

func (w withTable) Local(ref ztoc.BlobRef, r ztoc.Range) bool {
	return w.stored[ref] != nil || w.Chain.Local(ref, r)
}

func (w withTable) Prefetch(ctx context.Context, ref ztoc.BlobRef, r []ztoc.Range) {
	if w.stored[ref] == nil {
		w.Chain.Prefetch(ctx, ref, r)
	}
}
