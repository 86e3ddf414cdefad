package jobswarm

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/store"
)

// briefWait is the shortened timeout for finding peers; see registerUnlessAlone.
const briefWait = 500 * time.Millisecond

// registerUnlessAlone is like r.register, but gives up after briefWait if this node's previous attempt in the launch found no peers.
// Otherwise, a script that starts containers on only one rank would wait out the full timeout (peerWait) for every image.
//
// It is used only for image files and directories, where giving up too early does little harm: the node reads the files directly, as it
// would without muster.
func (j Options) registerUnlessAlone(ctx context.Context, r *rendezvous, self registration) (roster, error) {
	cache, l := j.Member.Store, j.Launch
	key := store.Key(fmt.Sprintln("alone in launch", l.Job, l.Step, l.Instance))
	if cache.Has(store.KindRef, key) && !r.findsCoordinator(ctx, briefWait) && ctx.Err() == nil {
		return roster{}, ErrNoPeers
	}
	members, err := r.register(ctx, self)
	// Record whether this node was alone. Ignore errors: a wrong record only affects how long the node waits for peers when it opens the
	// next image.
	if errors.Is(err, ErrNoPeers) {
		_ = cache.PutBytes(store.KindRef, key, []byte("alone"))
	} else if err == nil {
		_ = cache.Delete(store.KindRef, key)
	}
	return members, err
}

// findsCoordinator reports whether a coordinator on another node accepts a connection within the given time. Each image has its own
// coordinators, so a connection shows that another node is opening the same image.
func (r *rendezvous) findsCoordinator(ctx context.Context, within time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	found := make(chan bool, len(r.coordinators))
	for _, c := range r.coordinators {
		go func() { found <- c.node != r.self && r.accepts(ctx, c) }()
	}
	for range r.coordinators {
		if <-found {
			return true
		}
	}
	return false
}

func (r *rendezvous) accepts(ctx context.Context, c coordinator) bool {
	conn, err := r.connect(ctx, c)
	if err != nil {
		return false
	}
	_ = conn.Close()
	return true
}
