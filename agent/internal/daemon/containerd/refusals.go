package containerd

import (
	"github.com/muster-hpc/muster/agent/internal/memo"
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
	fault
	present int64 // the layer's cached bytes when the refusal was confirmed
}

func newRefusalTable(st *store.Store) *refusalTable { return &refusalTable{store: st} }

func (t *refusalTable) add(f fault) {
	t.byImage.Put(f.image, refusal{f, t.store.Present(f.blob)}, resumeInterval)
}

func (t *refusalTable) remove(image string) { t.byImage.Put(image, refusal{}, 0) }

// cause returns why a tree cannot be read, or nil. A refusal ends when more of its layer arrives, or when the supervisor
// no longer confirms it: the image may have no job left, or all its files without that layer.
func (t *refusalTable) cause(tree snapshotter.Tree) error {
	r, ok := t.byImage.Get(tree.Image)
	if !ok || !r.affects(tree) {
		return nil
	}
	if present := t.store.Present(r.blob); present > r.present || present == r.blob.Size {
		return nil
	}
	return r.cause
}
