package containerd

import (
	"sync"
	"time"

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
	at      time.Time
	present int64 // the layer's cached bytes at that time
}

func newRefusalTable(st *store.Store) *refusalTable {
	return &refusalTable{store: st, byImage: map[string]refusal{}}
}

func (t *refusalTable) add(f fault) {
	r := refusal{f, time.Now(), t.store.Present(f.blob)}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.byImage[f.image] = r
}

func (t *refusalTable) remove(image string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.byImage, image)
}

// cause returns why a tree cannot be read, or nil. A refusal ends when more of its layer arrives, or when the supervisor
// no longer confirms it: the image may have no job left, or all its files without that layer.
func (t *refusalTable) cause(tree snapshotter.Tree) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	r, ok := t.byImage[tree.Image]
	if !ok || !r.affects(tree) {
		return nil
	}
	present := t.store.Present(r.blob)
	if present > r.present || present == r.blob.Size || time.Since(r.at) > resumeInterval {
		delete(t.byImage, tree.Image)
		return nil
	}
	return r.cause
}
