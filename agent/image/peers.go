package image

import (
	"context"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// usePeerIndexes fills views from Options.PeerIndexes. It stores nothing: a job's nodes do that, within their trust rules.
func (o *opener) usePeerIndexes(ctx context.Context, views []*view) {
	var layers []origin.Descriptor
	var missing []*view
	for i, v := range views {
		if v.ztoc == nil {
			layers, missing = append(layers, o.img.Layers[i]), append(missing, v)
		}
	}
	if o.PeerIndexes == nil || len(layers) == 0 {
		return
	}
	for i, packed := range o.PeerIndexes(ctx, o.img, layers) {
		l := layers[i]
		if z, err := ztoc.Unpack(packed); err == nil && z.Blob == l.Digest && z.BlobSize == l.Size && interprets(z, l) {
			missing[i].use(z, ModeKept, 0)
		}
	}
}

// HasIndex reports whether the store has an index of a layer that is valid for every job. It does not count as a use.
func HasIndex(st *store.Store, layer ztoc.Digest) bool {
	return st.Has(store.KindZtoc, ztocKey(layer, ""))
}

// ReadIndexAt fills p from the packed index of a layer that is valid for every job.
func ReadIndexAt(st *store.Store, layer origin.Descriptor, p []byte, off int64) error {
	f, err := keptTable(st, layer, "")
	if err != nil {
		return err
	}
	defer f.Close()
	_, err = f.ReadAt(p, off)
	return err
}
