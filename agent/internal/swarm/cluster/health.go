package cluster

import (
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/policy"
)

// A Reason says why a peer is avoided.
type Reason int

// The reasons, with the scope in which each is recorded.
const (
	Quarantined  Reason = iota // node: it built a wrong layer index, and may not resolve or index
	Excluded                   // job: it is slow or unreachable, or sent corrupt data
	Unresponsive               // job or mirror: a range request failed
	NoToken                    // job: it was asked for an access token in vain
	NoPrefetch                 // job: as a holder or an earlier pull, it was too busy for a download
	NoUrgent                   // job: as a holder, it was too busy even for an urgent read
	Declined                   // one tree of a download: it is healthy but will not send these pieces
	slow                       // node, about itself: see MarkSlow
)

// lifetimes has the reasons that expire before their scope ends.
var lifetimes = map[Reason]time.Duration{
	Quarantined: policy.QuarantineFor, slow: policy.SlowFor,
	Unresponsive: policy.AvoidFor, NoToken: policy.AvoidFor, NoPrefetch: policy.AvoidFor, NoUrgent: policy.AvoidFor,
}

// Health is one scope of the peer-health table. A scope sees its own entries and those of the enclosing scopes, so
// one job's trouble with a peer does not affect another job.
type Health struct {
	parent *Health
	mu     sync.Mutex
	since  map[mark]time.Time
}

type mark struct {
	peer   string
	reason Reason
}

// Scope returns a nested scope.
func (h *Health) Scope() *Health { return &Health{parent: h} }

// Mark records a reason to avoid a peer, and reports whether it is the first such entry in this scope.
func (h *Health) Mark(peer string, r Reason) (first bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.since == nil {
		h.since = map[mark]time.Time{}
	}
	_, known := h.since[mark{peer, r}]
	h.since[mark{peer, r}] = time.Now()
	return !known
}

// Is reports whether any of the reasons currently applies to a peer.
func (h *Health) Is(peer string, reasons ...Reason) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, r := range reasons {
		if at, ok := h.since[mark{peer, r}]; ok && (lifetimes[r] == 0 || time.Since(at) < lifetimes[r]) {
			return true
		}
	}
	return h.parent != nil && h.parent.Is(peer, reasons...)
}
