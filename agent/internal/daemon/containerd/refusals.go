package containerd

import (
	"sync"

	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/agent/store"
)

// A refusalTable keeps containers from starting on the snapshots of a withdrawn image, which other images may share. They
// would run with read errors, and kubelet would never pull again. Unlike a job's error, an entry outlasts the retries.
type refusalTable struct {
	store *store.Store

	mu      sync.Mutex
	byImage map[string]refusal
}

type refusal struct {
	fault
	present int64 // the layer's cached bytes at the time
}

func newRefusalTable(st *store.Store) *refusalTable {
	return &refusalTable{store: st, byImage: map[string]refusal{}}
}

func (t *refusalTable) add(f fault) {
	r := refusal{f, t.store.Present(f.blob)}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.byImage[f.image] = r
}

func (t *refusalTable) remove(image string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.byImage, image)
}

// cause returns why a tree cannot be read, or nil. A refusal ends when more of its layer arrives.
func (t *refusalTable) cause(tree snapshotter.Tree) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	r, ok := t.byImage[tree.Image]
	if !ok || !r.affects(tree) {
		return nil
	}
	if present := t.store.Present(r.blob); present > r.present || present == r.blob.Size {
		delete(t.byImage, tree.Image)
		return nil
	}
	return r.cause
}
