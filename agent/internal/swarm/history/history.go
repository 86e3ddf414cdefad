// Package history keeps records of staging operations across jobs and restarts, and collects them from a job's nodes
// for reports, with their times converted to the local clock.
package history

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/peer"
)

const (
	maxEarlier     = 50
	collectFanOut  = 64               // more would queue, and make clock samples less precise
	collectTimeout = 15 * time.Second // per node
)

// A History is a node's stored and running operations.
type History struct {
	Files
	node    *cluster.Node
	running func() []control.Record
	seen    lastSeen
}

var recordsRPC = peer.Question[query, response]{Name: "Records", MaxAnswer: 16 << 20, Timeout: 10 * time.Second}

// A query selects operations by IDs, or else by Job and UID.
type query struct {
	IDs     []string  `json:"ids,omitempty"`
	Job     string    `json:"job,omitempty"`
	UID     int64     `json:"uid"`               // -1: any
	Earlier int       `json:"earlier,omitempty"` // how many earlier operations of the same users to summarize
	Since   time.Time `json:"since,omitzero"`    // if set, all of UID's records from then on
}

type response struct {
	Records []control.Record  `json:"records"`
	Earlier []control.Earlier `json:"earlier,omitempty"`

	// As in control.HostRecords.
	Restricted bool `json:"restricted,omitempty"`
	Truncated  bool `json:"truncated,omitempty"`
}

// New registers the history RPCs. running returns records of the current jobs.
func New(node *cluster.Node, dir string, running func() []control.Record) *History {
	h := &History{Files: Files{Dir: dir, Log: node.Log.Logger}, node: node, running: running}
	peer.Handle(node.Server, clockRPC, func(context.Context, string, struct{}) (Clock, error) { return Now(), nil })
	peer.Handle(node.Server, recordsRPC, func(_ context.Context, from string, q query) (response, error) {
		return h.local(from, q), nil
	})
	return h
}

func (h *History) trusts(node string) bool { return node == h.node.Name || h.node.Scheduler(node) }

func tookPart(r control.Record, node string) bool {
	return slices.ContainsFunc(r.Hosts, func(s string) bool { return control.HostName(s) == node })
}

// local returns the newest record of each matching operation. A peer cannot prove which user it acts for, so it sees
// only the jobs that it took part in, unless it is a scheduler.
func (h *History) local(from string, q query) (r response) {
	if !q.Since.IsZero() {
		return h.localPeriod(from, q)
	}
	trusted := h.trusts(from)
	newest := map[string]control.Record{}
	add := func(c control.Record) {
		match := slices.Contains(q.IDs, c.ID) ||
			len(q.IDs) == 0 && (q.UID < 0 || c.UID == q.UID) && (q.Job == "" || belongsTo(c.Job, q.Job) || c.ID == q.Job)
		visible := trusted || tookPart(c, from)
		if old, ok := newest[c.ID]; match && visible && (!ok || old.Began.Before(c.Began)) {
			newest[c.ID] = c
		}
	}
	for _, c := range h.running() { // first, so that they replace their stored records
		add(c)
	}
	for c := range h.newest(q.IDs...) {
		add(c)
	}
	users := map[int64]bool{}
	for _, c := range newest {
		if len(q.IDs) > 0 {
			c.Hosts = nil // the caller knows them
		}
		r.Records, users[c.UID] = append(r.Records, c), true
	}
	slices.SortFunc(r.Records, byStart)
	for c := range h.newest() {
		if len(r.Records) == 0 || len(r.Earlier) >= min(q.Earlier, maxEarlier) {
			break
		}
		if s := c.State; s.Phase == control.PhaseDone && users[c.UID] && c.Began.Before(r.Records[0].Began) {
			r.Earlier = append(r.Earlier, control.Earlier{
				ID: c.ID, Job: c.Job, Took: s.Took, Asked: c.Asked, New: s.Bytes.Peer + s.Bytes.Origin,
			})
		}
	}
	return r
}

// Collect sends the operations of a user (-1: any) that match req and then, for a named job, each node's records.
func (h *History) Collect(ctx context.Context, uid int64, req control.RecordsRequest, send func(control.RecordsEvent) error) error {
	q := query{Job: req.Job, UID: uid, Since: req.Since}
	if !q.Since.IsZero() {
		return h.collectPeriod(ctx, q, req.Hosts, send)
	}
	stages := h.local(h.node.Name, q).Records
	if len(stages) == 0 && (q.Job != "" || len(req.Hosts) > 0) {
		var err error
		if stages, err = h.search(ctx, q, req.Hosts); err != nil && q.Job != "" {
			return err
		}
	}
	if err := send(control.RecordsEvent{Stages: stages}); err != nil || q.Job == "" {
		return err
	}
	var hosts []peer.Host
	listed := map[string]bool{}
	for _, s := range stages {
		q.IDs = append(q.IDs, s.ID)
		for _, name := range s.Hosts {
			host, err := h.node.Lookup(ctx, name)
			if err != nil {
				return err
			}
			if !listed[host.Name] {
				hosts, listed[host.Name] = append(hosts, host), true
			}
		}
	}
	q.Earlier = req.Earlier
	var sending sync.Mutex
	return cmp.Or(cluster.FanOut(hosts, collectFanOut, func(host peer.Host) error {
		r := h.collectFrom(ctx, host, q)
		sending.Lock()
		defer sending.Unlock()
		return send(control.RecordsEvent{Hosts: []control.HostRecords{r}})
	})...)
}

func (h *History) collectFrom(ctx context.Context, host peer.Host, q query) control.HostRecords {
	ctx, cancel := context.WithTimeout(ctx, collectTimeout)
	defer cancel()
	var r response
	var s sample
	var err error
	if host.Name == h.node.Name {
		now := Now()
		r, s = h.local(host.Name, q), sample{Clock: now, at: now.Wall}
	} else if r, err = cluster.Ask(ctx, h.node, host, recordsRPC, q); err == nil {
		s, err = h.sampleClock(ctx, host)
	}
	if err != nil {
		return control.HostRecords{Host: host.Name, Error: err.Error()}
	}
	for i := range r.Records {
		c := &r.Records[i]
		c.Began, c.Bound = s.align(*c)
		c.State.Host = host.Name
	}
	return control.HostRecords{Host: host.Name, Records: r.Records, Earlier: r.Earlier, Restricted: r.Restricted, Truncated: r.Truncated}
}

// belongsTo reports whether the named record belongs to the given job, or to a job inside that job's Flux instance.
func belongsTo(name, job string) bool {
	return name == job || strings.HasPrefix(job, "flux-") && strings.HasPrefix(name, job+".")
}
