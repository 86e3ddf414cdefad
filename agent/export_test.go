package agent

import (
	"context"
	"fmt"
	"net/http/httptest"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/backoff"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/indexer"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/seam"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// Vouch gives a spec a grant that somebody signs.
func Vouch(c *peer.Client, spec *planner.JobSpec) error { return authz.Sign(c, spec, false) }

// Shown is a spec's grant as one of its hosts shows it.
func Shown(spec *planner.JobSpec, host int) []byte { return authz.TokenFor(spec, host) }

// OrderID is the id of root's order for an image.
func OrderID(job, image string) string { return resolve.Request{Job: job, Image: image}.ID() }

// Quarantine has the agent take a host for a liar.
func (a *Agent) Quarantine(host string) { a.swarm.Node.Health.Mark(host, cluster.Quarantined) }

// NoInflating keeps the agent from building tables until it is ended.
func (a *Agent) NoInflating(ctx context.Context) (end func(), err error) {
	return a.swarm.Indexer.Reserve(ctx, indexer.Workers())
}

// WasQuiet reports whether a job of the agent has left its origin alone for a while.
func (a *Agent) WasQuiet() bool {
	for _, j := range a.swarm.Jobs() {
		if !a.swarm.Transfers.Backoff.Until(backoff.KeyOf(authz.RegistryOf(j.Request().Image), "")).IsZero() {
			return true
		}
	}
	return false
}

// HasTasks reports whether the agent thinks that a job's tasks run on its host.
func (a *Agent) HasTasks(job string) bool {
	return a.swarm.Tasks.Running(job)
}

// Holders is how many hosts the directory names that have all of a blob.
func (a *Agent) Holders(ctx context.Context, d ztoc.Digest) int {
	return len(a.swarm.Node.Holders(ctx, d)[d])
}

// Sums is the question for what a host knows of a layer's pieces.
var Sums = peer.Question[SumsAsk, []byte]{Name: "Sums", MaxAnswer: 64 << 20}

// SumsAsk is what it asks.
type SumsAsk struct {
	Plan string `json:"plan"`
	Blob int    `json:"blob"`
	Some bool   `json:"some,omitempty"`
}

// Authorize asks another node for an access token, as a single-node job does.
func (a *Agent) Authorize(ctx context.Context, img origin.Image, secret map[string]string, at peer.Host) []byte {
	return a.swarm.Resolver.Authorize(ctx, resolve.Request{Hosts: []peer.Host{a.swarm.Node.Self()}, Secret: secret}, img, at)
}

// CheckSeeds has the seeds resolve an image.
func (a *Agent) CheckSeeds(ctx context.Context, image string) []resolve.SeedCheck {
	return a.swarm.Resolver.CheckSeeds(ctx, resolve.Request{Image: image})
}

// DelegatedWithinBudget reports whether this node works for another node's job, and within its budget.
func (a *Agent) DelegatedWithinBudget(id string) bool {
	return slices.ContainsFunc(a.swarm.Jobs(), func(j *swarm.Job) bool { return strings.HasPrefix(j.ID, id+"@") && j.Background() })
}

// Node is the agent's view of the cluster.
func (a *Agent) Node() *cluster.Node { return a.swarm.Node }

// Plan returns the plan of a resolved job.
func (a *Agent) Plan(id string) *resolve.Plan { return a.swarm.Job(id).Plan() }

// Finds reports whether the holder directory lists another agent for all of its keys.
func (a *Agent) Finds(ctx context.Context, holder *Agent) bool {
	keys, _ := holder.swarm.Holdings()
	found := a.swarm.Node.Holders(ctx, keys...)
	return !slices.ContainsFunc(keys, func(key ztoc.Digest) bool { return !slices.Contains(found[key], holder.swarm.Node.Self()) })
}

// Fault returns what the health check reports.
func (a *Agent) Fault() *control.Error { return a.fault() }

// HasJob reports whether a job with this ID is in the agent's table.
func (a *Agent) HasJob(id string) bool { return a.swarm.Job(id) != nil }

// DelayWrites calls delay before each write of blob data. Call it before the first job.
func (a *Agent) DelayWrites(delay func(bytes int)) { seam.Set(a.swarm.Cache.Store, delay) }

// Metric returns the value of a metric without labels, or -1.
func (a *Agent) Metric(name string) float64 {
	w, value := httptest.NewRecorder(), -1.0
	a.swarm.Log.Metrics().ServeHTTP(w, httptest.NewRequest("GET", "/metrics", nil))
	_, rest, _ := strings.Cut(w.Body.String(), "\n"+name+" ")
	_, _ = fmt.Sscan(rest, &value)
	return value
}
