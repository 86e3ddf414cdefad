package agent_test

import (
	"maps"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/tests/registry"
)

// recoveryTime is how long a fault may still have effects after its end. Gossip needs that to merge the sides of a partition.
const recoveryTime = 2 * time.Minute

// A faultLog knows when a cluster was last disturbed.
type faultLog struct {
	mu        sync.Mutex
	active    int
	recovered time.Time
}

func (l *faultLog) begin() (end func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.active++
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.active--
		l.recovered = time.Now().Add(recoveryTime)
	}
}

// affects reports whether a fault may have had effects between since and now.
func (l *faultLog) affects(since time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.active > 0 || since.Before(l.recovered)
}

func (l *faultLog) untilRecovered() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Until(l.recovered)
}

// A restartable is a node whose agent can be replaced. Its cache and its addresses stay.
type restartable struct {
	start      func() *node
	current    atomic.Pointer[node]
	restarting await.Mutex
}

func newRestartable(start func() *node) *restartable {
	r := &restartable{start: start}
	r.current.Store(start())
	return r
}

func (r *restartable) restart(downtime time.Duration) {
	r.restarting.Lock()
	defer r.restarting.Unlock()
	r.current.Load().stop()
	time.Sleep(downtime)
	r.current.Store(r.start())
}

func (h *history) restart(d dice) {
	end := h.faults.begin()
	defer end()
	name := oneOf(d, historyNodes...)
	h.logf("%s stops", name)
	h.nodes[name].restart(d.delay())
	h.logf("%s has restarted", name)
}

func (h *history) partition(d dice)      { h.isolate(d.someNodes(), d.delay()) }
func (h *history) registryOutage(d dice) { h.isolate([]string{registryHost}, d.delay()) }

func (h *history) isolate(hosts []string, duration time.Duration) {
	end := h.faults.begin()
	defer end()
	h.logf("%v are cut off for %v", hosts, duration)
	heal := h.links.Partition(hosts...)
	time.Sleep(duration)
	heal()
}

// registryFault makes the registry slow, fail or limit requests for a while.
func (h *history) registryFault(d dice) {
	end := h.faults.begin()
	defer end()
	faults := map[string]registry.Action{
		"is slow": registry.Delay(3 * time.Second), "fails": registry.Answer(http.StatusServiceUnavailable, ""), "limits requests": registry.TooMany(time.Second),
	}
	how, duration := oneOf(d, slices.Sorted(maps.Keys(faults))...), time.Second+d.delay()+d.delay()
	h.logf("the registry %s for %v", how, duration)
	h.proxy.Inject(registry.Match{}, 0, faults[how])
	time.Sleep(duration)
	h.proxy.Clear()
}
