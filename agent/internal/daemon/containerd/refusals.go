package containerd

import (
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/agent/store"
)

// A refusalTable keeps containers from starting on the snapshots of a withdrawn image, which other images may share. They
// would run with read errors, and kubelet would never pull again. Unlike a job's error, an entry outlasts the retries.
type refusalTable struct {
	store   *store.Store
	byImage memo.Map[string, refusal]
}

type refusal struct {
	cause   error
	layers  []origin.Descriptor
	present []int64 // each layer's cached bytes when the refusal was confirmed
}

func newRefusalTable(st *store.Store) *refusalTable { return &refusalTable{store: st} }

func (t *refusalTable) add(f fault) {
	r := refusal{cause: f.cause, layers: f.layers}
	for _, l := range f.layers {
		r.present = append(r.present, t.store.Present(l.Ref()))
	}
	t.byImage.Put(f.image, r, resumeInterval)
}

func (t *refusalTable) remove(image string) { t.byImage.Put(image, refusal{}, 0) }

// cause returns why a tree cannot be read, or nil. A refusal ends when more of every incomplete layer has arrived: one
// layer alone may come from another image's repository. It also ends when the supervisor no longer confirms it: the image
// may have no job left, or all its files without those layers.
func (t *refusalTable) cause(tree snapshotter.Tree) error {
	r, _ := t.byImage.Get(tree.Image)
	for i, l := range r.layers {
		inTree := tree.Layers == 0 || i < tree.Layers
		if present := t.store.Present(l.Ref()); inTree && present < l.Size && present <= r.present[i] {
			return r.cause
		}
	}
	return nil
}
