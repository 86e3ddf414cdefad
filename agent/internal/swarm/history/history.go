// Package history keeps records of staging operations across jobs and restarts, and collects them from a job's nodes
// for reports, with their times converted to the local clock. Scheduler nodes keep copies, which outlive the other nodes.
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
	started time.Time
	copies  Files
	outbox  outbox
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

func (q query) matches(c control.Record) bool {
	if len(q.IDs) > 0 {
		return slices.Contains(q.IDs, c.ID)
	}
	isOfUser := q.UID < 0 || c.UID == q.UID
	isOfJob := q.Job == "" || belongsTo(c.Job, q.Job) || belongsTo(c.Within, q.Job) || c.ID == q.Job
	return isOfUser && isOfJob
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
	h := &History{Files: Files{Dir: dir, Log: node.Log.Logger}, node: node, running: running, started: time.Now()}
	h.copies = Files{Dir: dir + "-copies", Log: h.Log, fileLimit: maxCopies, byteLimit: maxCopyBytes}
	h.outbox = outbox{urgent: make(chan struct{}, 1), pending: map[string]*control.Record{}}
	h.onSave = h.outbox.add
	peer.Handle(node.Server, copyRPC, h.handleCopy)
	peer.Handle(node.Server, clockRPC, func(context.Context, string, struct{}) (Clock, error) { return Now(), nil })
	peer.Handle(node.Server, recordsRPC, func(_ context.Context, from string, q query) (response, error) {
		return h.local(from, q), nil
	})
	return h
}

// Open prepares the directories when the agent starts, so that no job has to.
func (h *History) Open() {
	h.open()
	h.copies.open()
}

func (h *History) trusts(node string) bool { return node == h.node.Name || h.node.Scheduler(node) }

func tookPart(r control.Record, node string) bool {
	return slices.ContainsFunc(r.Hosts, func(s string) bool { return control.HostName(s) == node })
}

// local returns the records of the matching operations, one for each attempt. A peer cannot prove which user it acts for, so it sees
// only the jobs that it took part in, unless it is a scheduler.
func (h *History) local(from string, q query) (r response) {
	if !q.Since.IsZero() {
		return h.localPeriod(from, q)
	}
	trusted, users := h.trusts(from), map[int64]bool{}
	for _, c := range h.current(q.IDs...) {
		visible := trusted || tookPart(c, from)
		if !visible || !q.matches(c) {
			continue
		}
		if len(q.IDs) > 0 {
			c.Nodes, c.Hosts = len(c.Hosts), nil // the caller knows them
		}
		r.Records, users[c.UID] = append(r.Records, c), true
	}
	if len(q.IDs) == 0 {
		r.Records = newestBy(r.Records, idAndNodes)
	}
	slices.SortFunc(r.Records, byStart)
	for c := range h.newest() {
		if len(r.Records) == 0 || len(r.Earlier) >= min(q.Earlier, maxEarlier) {
			break
		}
		if s := c.State; s.Phase == control.PhaseDone && users[c.UID] && c.Began.Before(r.Records[0].Began) {
			r.Earlier = append(r.Earlier, control.Earlier{
				ID: c.ID, Job: c.Job, Took: tookSinceAsked(c), Asked: c.Asked, New: s.Bytes.Peer + s.Bytes.Origin,
			})
		}
	}
	return r
}

// tookSinceAsked leaves out the time before a job asked for the image, which says nothing about the node's speed.
func tookSinceAsked(c control.Record) time.Duration {
	if c.StartWait == nil || len(c.StartWait.Spans) == 0 {
		return c.State.Took
	}
	return max(0, c.State.Took-c.StartWait.Spans[0].Start)
}

// Collect sends the operations of a user (-1: any) that match req and then, for a named job, each node's records.
func (h *History) Collect(ctx context.Context, uid int64, req control.RecordsRequest, send func(control.RecordsEvent) error) error {
	q := query{Job: req.Job, UID: uid, Since: req.Since}
	if !q.Since.IsZero() {
		return h.collectPeriod(ctx, q, req.Hosts, send)
	}
	runs, err := h.findRuns(ctx, q, req.Hosts)
	if err != nil {
		return err
	}
	stages := newestBy(runs, func(r control.Record) string { return r.ID })
	if err := send(control.RecordsEvent{Stages: stages}); err != nil || q.Job == "" {
		return err
	}
	for _, s := range stages {
		q.IDs = append(q.IDs, s.ID)
	}
	var nodes []string
	listed := map[string]bool{}
	for _, s := range slices.Backward(runs) { // a requeued job may have had other nodes
		for _, node := range s.Hosts {
			if name := control.HostName(node); !listed[name] {
				nodes, listed[name] = append(nodes, node), true
			}
		}
	}
	q.Earlier = req.Earlier
	return h.collectAll(ctx, q, nodes, send)
}

// collectAll sends each node's records as they arrive.
func (h *History) collectAll(ctx context.Context, q query, nodes []string, send func(control.RecordsEvent) error) error {
	var sending sync.Mutex
	return cmp.Or(cluster.FanOut(nodes, collectFanOut, func(node string) error {
		r := h.recordsOf(ctx, node, q)
		sending.Lock()
		defer sending.Unlock()
		return send(control.RecordsEvent{Hosts: []control.HostRecords{r}})
	})...)
}

// recordsOf asks a node, unless it is known to be down and has left copies. Asking it would then take until the timeout.
func (h *History) recordsOf(ctx context.Context, node string, q query) control.HostRecords {
	name := control.HostName(node)
	if h.hasDeparted(name) {
		if r := h.fromCopies(name, q, ""); r.Copied {
			return r
		}
	}
	host, err := h.node.Lookup(ctx, node)
	if err != nil {
		return h.fromCopies(name, q, err.Error())
	}
	return h.collectFrom(ctx, host, q)
}

// fromCopies answers for a node that cannot be asked.
func (h *History) fromCopies(node string, q query, why string) control.HostRecords {
	copies := h.copiesOf(node, q, nil)
	ranOnlyOtherJobs := len(copies) == 0 && !q.Since.IsZero() && h.hasCopiesOf(node)
	if len(copies) == 0 && !ranOnlyOtherJobs {
		return control.HostRecords{Host: node, Error: why}
	}
	return control.HostRecords{Host: node, Records: copies, Copied: true, Truncated: !q.Since.IsZero() && h.copies.full()}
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
		return h.fromCopies(host.Name, q, err.Error())
	}
	lost := h.copiesOf(host.Name, q, r.Records)
	for i := range r.Records {
		c := &r.Records[i]
		c.Began, c.Bound = s.align(*c)
		c.State.Host = host.Name
	}
	r.Records = append(r.Records, lost...)
	return control.HostRecords{Host: host.Name, Records: r.Records, Earlier: r.Earlier, Restricted: r.Restricted, Truncated: r.Truncated}
}

// belongsTo reports whether the named record belongs to the given job, or to a job inside that job's Flux instance.
func belongsTo(name, job string) bool {
	return name == job || strings.HasPrefix(job, "flux-") && strings.HasPrefix(name, job+".")
}
