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
	cache  *store.Store
	launch string // identifies the launch on this node
	image  string
}

func (c startCounter) stoppedKey() string { return store.Key("no more shared starts " + c.launch) }

// add counts a start, and returns the number of earlier starts. It returns maxSharedStarts if no further start is to be shared.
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

// stopIfSlow is called at the end of a repeated start. If that start was slow, the tasks have probably drifted apart, and would wait for
// each other again. The launch then shares only the first start of each image.
func (c startCounter) stopIfSlow(began time.Time) {
	if time.Since(began) >= slowStart {
		_ = c.cache.PutBytes(store.KindRef, c.stoppedKey(), []byte("slow")) // After an error, the next start may wait too.
	}
}
