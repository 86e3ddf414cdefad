package open

import (
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
)

// An Outage is how a registry behaved when this node last waited for it in vain. Many compute nodes can never reach one, so later starts
// of cached images ask it only briefly.
type Outage int

// The kinds of outages.
const (
	NoOutage Outage = iota
	Failing         // connections or requests fail
	Silent          // connections are accepted, as by a proxy, but no response comes
)

// outageTTL bounds how long a registry that has become merely slow is taken for unavailable.
const outageTTL = 24 * time.Hour

func outageKey(ref origin.Reference) string { return store.Key("outage of " + ref.Registry) }

// LastOutage returns what RecordOutage has recently noted for the registry of ref.
func LastOutage(cache *store.Store, ref origin.Reference) (kind Outage) {
	f, err := cache.Get(store.KindRef, outageKey(ref))
	if err != nil {
		return NoOutage
	}
	defer f.Close()
	var at int64
	_, err = fmt.Fscan(f, &kind, &at)
	if err != nil || time.Since(time.Unix(at, 0)).Abs() > outageTTL {
		return NoOutage
	}
	return kind
}

// RecordOutage ignores errors, after which the next start only waits again.
func RecordOutage(cache *store.Store, ref origin.Reference, kind Outage) {
	_ = cache.PutBytes(store.KindRef, outageKey(ref), fmt.Appendln(nil, kind, time.Now().Unix()))
}
