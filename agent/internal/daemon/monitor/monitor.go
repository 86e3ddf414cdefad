// Package monitor reports the condition of this node, as a status and as metrics, and collects the status of all nodes.
package monitor

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
)

const (
	recent         = 15 * time.Minute // how long an event counts as a problem
	expiryWarning  = 14 * 24 * time.Hour
	outageFailures = 3 // consecutive failed requests that count as a problem
)

// A Certificate is the node's current certificate.
type Certificate interface {
	Expires() time.Time
	RenewAt() time.Time
	IsRevoked() bool
}

// Load is the agent's current work.
type Load struct {
	Jobs, Failed int
	Draining     bool
	Shortage     string // who has the space that a job was refused; may be empty
	HasPolicy    bool
	PolicyFailed time.Time
}

// Config is what a Monitor observes.
type Config struct {
	Node        *cluster.Node
	Version     string
	Store       *store.Store
	Certificate Certificate // nil: none
	Load        func() Load
	// MissedRequeues returns the requeues since its last call of which the agent could not be told. May be nil.
	MissedRequeues func() int
	// LastSeen returns when each node was last a member, also before this agent started. May be nil.
	LastSeen func() map[string]time.Time
	Fault    func() *control.Error // why the node cannot stage any image now; nil: not checked
}

// A Monitor is safe for concurrent use.
type Monitor struct {
	cfg   Config
	began time.Time

	mu     sync.Mutex
	events events
	nodes  map[string]node
}

// events is what the Monitor is told, as opposed to what it can look up.
type events struct {
	requests, rateLimited int64
	lastRateLimited       time.Time
	failed, failedInARow  int64 // of requests
	lastOutage            time.Time
	requeues              int64
	lastRequeue           time.Time
	configProblem         string
	networkProblem        string
}

// New registers the metrics and the status RPC, so it must be called before the server listens.
func New(cfg Config) *Monitor {
	m := &Monitor{cfg: cfg, began: time.Now(), nodes: map[string]node{}}
	peer.Handle(cfg.Node.Server, statusRPC, func(context.Context, string, struct{}) (control.NodeStatus, error) {
		return m.Local(), nil
	})
	peer.Handle(cfg.Node.Server, callBackRPC, m.handleCallBack)
	cfg.Node.Log.Register(m)
	return m
}

// CountRequest records the HTTP status of a request to a registry.
func (m *Monitor) CountRequest(status int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.events.requests++
	if status == http.StatusTooManyRequests {
		m.events.rateLimited++
		m.events.lastRateLimited = time.Now()
	}
}

// CountOutcome records whether a registry has failed to serve a request.
func (m *Monitor) CountOutcome(failed bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !failed {
		m.events.failedInARow = 0
		return
	}
	m.events.failed++
	m.events.failedInARow++
	if m.events.failedInARow >= outageFailures {
		m.events.lastOutage = time.Now()
	}
}

// CountRequeue records that a hook has requeued a job for lack of its image.
func (m *Monitor) CountRequeue() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.events.countRequeue()
}

func (e *events) countRequeue() {
	e.requeues++
	e.lastRequeue = time.Now()
}

// SetConfigProblem records why the configuration on disk is not fully in effect. An empty text clears it.
func (m *Monitor) SetConfigProblem(text string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.events.configProblem = text
}

// SetNetworkProblem records why the node lacks an address that it needs. An empty text clears it.
func (m *Monitor) SetNetworkProblem(text string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.events.networkProblem = text
}

// joinProblem says why the node knows no other agent, if it has tried to join one.
func (m *Monitor) joinProblem() string {
	if g := m.cfg.Node.Gossip(); g != nil {
		if err := g.JoinError(); err != nil {
			return "cannot join the cluster: " + err.Error()
		}
	}
	return ""
}

func (m *Monitor) snapshot() events {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.cfg.MissedRequeues != nil {
		for range m.cfg.MissedRequeues() {
			m.events.countRequeue()
		}
	}
	return m.events
}

// Local returns the status of this node.
func (m *Monitor) Local() control.NodeStatus {
	load, activity, events := m.cfg.Load(), m.cfg.Store.Activity(), m.snapshot()
	s := control.NodeStatus{
		Host: m.cfg.Node.Name, State: control.NodeUp, Version: m.cfg.Version, Up: time.Since(m.began), Time: time.Now(),
		Store: control.StoreStatus{Dir: m.cfg.Store.Dir(), Used: m.cfg.Store.Used(), Quota: m.cfg.Store.Quota()},
		Jobs:  load.Jobs, Failed: load.Failed, HasPolicy: load.HasPolicy,
	}
	s.FromRegistries, s.FromPeers, s.Sent = m.cfg.Node.Log.Traffic()
	if load.Draining {
		s.State = control.NodeDraining
	}
	if m.cfg.Fault != nil {
		s.Fault = m.cfg.Fault()
	}
	if s.Fault != nil && !load.Draining { // the state says so
		s.Problems = append(s.Problems, s.Fault.Text)
	}
	ifRecent := func(what string, at time.Time) {
		if ago := time.Since(at); ago < recent {
			s.Problems = append(s.Problems, fmt.Sprintf("%s %v ago", what, ago.Round(time.Second)))
		}
	}
	ifRecent("read error", activity.LastReadError)
	ifRecent("cache full", activity.LastFull)
	ifRecent("HTTP 429 from a registry", events.lastRateLimited)
	ifRecent("a registry was failing", events.lastOutage)
	ifRecent("policy.command did not answer", load.PolicyFailed)
	ifRecent("requeued a job", events.lastRequeue)
	for _, problem := range []string{load.Shortage, certificateProblem(m.cfg.Certificate), events.configProblem, events.networkProblem, m.joinProblem()} {
		if problem != "" {
			s.Problems = append(s.Problems, problem)
		}
	}
	return s
}

// certificateProblem warns only once half of the renewal window has passed, so that short lifetimes cause no warning.
func certificateProblem(c Certificate) string {
	if c == nil {
		return ""
	}
	expires := c.Expires()
	switch left := time.Until(expires); {
	case c.IsRevoked():
		return "certificate revoked"
	case left <= 0:
		return "certificate expired " + expires.UTC().Format(time.RFC3339)
	case left < min(expiryWarning, expires.Sub(c.RenewAt())/2):
		return "certificate expires " + expires.UTC().Format(time.RFC3339)
	}
	return ""
}
