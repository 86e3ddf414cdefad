package jobswarm

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/store"
)

// briefWait is how long a node looks for peers if it found none for the previous image of the same launch.
const briefWait = 500 * time.Millisecond

// registerUnlessAlone calls r.register for an image file or a directory, but avoids repeated waits for absent peers. A script may start
// containers on only one rank, and that rank should not be delayed by peerWait for each image. After a node has found no peers, the node
// therefore waits only for briefWait, until it finds peers again. If a node misses its peers because of the shorter timeout, the node reads
// the file directly, as it would without muster.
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

// findsCoordinator reports whether a coordinator on another node accepts a connection within the given time. A coordinator only
// listens while its node wants the same image.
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
