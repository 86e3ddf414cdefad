package open

import (
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/store"
)

// Without agents, nodes must wait for each other to share a download. They wait only for the first maxSharedStarts containers that
// a job step starts from one image.
//
// The limit is above 1 because a script often runs a few short commands before its main program. The short commands exit before the
// download is complete, so the nodes still need to share the rest of the download when the main program starts.
const maxSharedStarts = 4

// A startCounter counts how often a launch has started an image on this node. It keeps the count in the cache, because each start
// is a separate process.
type startCounter struct {
	cache  *store.Store
	launch string // identifies the launch on this node
	image  string
}

func (c startCounter) stoppedKey() string { return store.Key("no more shared starts " + c.launch) }

// add counts a container start, and returns the number of earlier starts. If the limit is reached or stopIfSlow has disabled waiting, add
// returns maxSharedStarts, which tells the caller not to wait for other nodes.
func (c startCounter) add() (earlier int) {
	for earlier := range maxSharedStarts {
		if earlier > 0 && c.cache.Has(store.KindRef, c.stoppedKey()) {
			break
		}
		isNew := firstUse(c.cache, c.launch+" "+c.image+strings.Repeat(" again", earlier))
		if isNew {
			return earlier
		}
	}
	return maxSharedStarts
}

// stopIfSlow disables waiting for peers if reopening an image was slow. The delay suggests that the tasks run at different speeds, and
// would hold each other up again. The node still waits for peers when the launch opens a new image.
func (c startCounter) stopIfSlow(began time.Time) {
	if time.Since(began) >= slowStart {
		_ = c.cache.PutBytes(store.KindRef, c.stoppedKey(), []byte("slow")) // If this fails, the next start may wait for peers again.
	}
}
