package open

import (
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/store"
)

// maxSharedStarts limits how many times the nodes of a launch wait for each other to download the same image together, when there are no
// agents. Once is not enough: a script often runs a few short commands before its main program. The short commands exit before the download
// is complete, so the main program still has to fetch the rest of the image.
const maxSharedStarts = 4

// A startCounter counts how often a launch has started an image on this node. It keeps the count in the cache, because each start
// is a separate process.
type startCounter struct {
	cache  *store.Store
	launch string // identifies the launch on this node
	image  string
}

func (c startCounter) stoppedKey() string { return store.Key("no more shared starts " + c.launch) }

// add counts a container start, and returns the number of earlier starts. It returns maxSharedStarts if this node should no longer wait for
// the other nodes.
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

// stopIfSlow is called after a launch has opened an image for the second or a later time. If opening was slow, the tasks probably run at
// different speeds, and would delay each other again. From then on, this node waits for peers only the first time that it opens an image.
func (c startCounter) stopIfSlow(began time.Time) {
	if time.Since(began) >= slowStart {
		_ = c.cache.PutBytes(store.KindRef, c.stoppedKey(), []byte("slow")) // If this fails, the next start may wait for peers again.
	}
}
