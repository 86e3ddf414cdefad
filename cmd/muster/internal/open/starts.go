package open

import (
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/store"
)

// maxSharedStarts is how many starts of an image the nodes of a launch make together, if they have no agents. A script often runs a
// few short commands before its main program, and those end before the image has been downloaded.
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

// stopIfSlow uses up the remaining shared starts if this one was slow. The tasks have then probably drifted apart, and would wait for
// each other again at the next start.
func (c startCounter) stopIfSlow(began time.Time) {
	if time.Since(began) < slowStart {
		return
	}
	for range maxSharedStarts {
		c.add()
	}
}
