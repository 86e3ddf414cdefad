package open

import (
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/store"
)

// maxSharedStarts limits how many times the nodes of a launch open the same image together when there are no agents. Sharing only the
// first start is not enough: a script often runs a few short commands before its main program, and the short commands exit before the
// image is fully downloaded.
const maxSharedStarts = 4

// A startCounter counts how often a launch has started an image on this node. It keeps the count in the cache, because each start
// is a separate process.
type startCounter struct {
	cache *store.Store
	key   string
}

// add counts a start, and returns the number of earlier ones, at most maxSharedStarts.
func (c startCounter) add() (earlier int) {
	for earlier := range maxSharedStarts {
		isNew := firstUse(c.cache, c.key+strings.Repeat(" again", earlier))
		if isNew {
			return earlier
		}
	}
	return maxSharedStarts
}

// stopIfSlow raises the count to maxSharedStarts if the current start was slow, so that later starts are not shared. A slow start
// suggests that the tasks are no longer synchronized, and would wait for each other again at the next start.
func (c startCounter) stopIfSlow(began time.Time) {
	if time.Since(began) < slowStart {
		return
	}
	for range maxSharedStarts {
		c.add()
	}
}
