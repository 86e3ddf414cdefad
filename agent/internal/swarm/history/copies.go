package history

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
)

// A cloud node loses its disk when it is powered down, so nodes send their records to the scheduler nodes (upload.go). These answer from
// the copies for a node that is down, or has come back without its history.

// Limits of the copies of all nodes together.
const (
	maxCopies    = 50_000
	maxCopyBytes = 128 << 20
)

var copyRPC = peer.Question[control.Record, struct{}]{Name: "CopyRecord", MaxAsk: 2 << 20}

// nodeTag and jobTag are parts of a copy's file name, so that a query reads only the files that it needs.
func nodeTag(node string) string { return "-n" + store.Key(node)[:16] }

func jobTag(job string) string {
	outermost, _, _ := strings.Cut(job, ".")
	return "-j" + store.Key(outermost)[:16]
}

func (h *History) handleCopy(_ context.Context, from string, r control.Record) (struct{}, error) {
	if !h.node.Scheduler(h.node.Name) {
		return struct{}{}, fmt.Errorf("%w: node %s is not in cluster.schedulers", peer.ErrDenied, h.node.Name)
	}
	if r.ID == "" || r.UID < 0 || r.Began.UnixNano() < 0 {
		return struct{}{}, fmt.Errorf("%w: an incomplete history record", peer.ErrProtocol)
	}
	r.State.Host, r.Bound = from, -1
	tags := nodeTag(from) + jobTag(r.Job)
	if r.Within != "" {
		tags += jobTag(r.Within)
	}
	return struct{}{}, h.copies.saveAs(nameStart(r)+tags+nameEnd(r.ID), r)
}

// copiedStages returns the copies of a job's records that list its nodes.
func (h *History) copiedStages(q query) []control.Record {
	job, id := jobTag(q.Job), nameEnd(q.Job)
	all := slices.Collect(h.copies.read(func(name string) bool { return strings.Contains(name, job) || strings.HasSuffix(name, id) }))
	return slices.DeleteFunc(all, func(c control.Record) bool { return !q.matches(c) || len(c.Hosts) == 0 })
}

// copiesOf returns the copies of a node's records that match q, except for those that the node itself has sent.
func (h *History) copiesOf(node string, q query, sent []control.Record) (records []control.Record) {
	tag, hasID, known := nodeTag(node), hasAnyID(q.IDs), map[string]bool{}
	for _, r := range sent {
		known[fileName(r)] = true
	}
	own := ownStages{}
	for c := range h.copies.read(func(name string) bool {
		start, _, isOfNode := strings.Cut(name, tag)
		isOfUser := q.UID < 0 || len(q.IDs) > 0 || strings.HasSuffix(start, fmt.Sprint("-", q.UID))
		mayBeWanted := isOfUser || strings.HasSuffix(start, "-0")
		return isOfNode && mayBeWanted && hasID(name) && !known[start+endOf(name)]
	}) {
		if c.Began.Before(q.Since) {
			break
		}
		if q.matches(c) || own.wereServedBy(c) {
			c.Hosts, own[c.ID] = nil, true
			records = append(records, c)
		}
	}
	return records
}

// hasCopiesOf reports whether a node has sent any record.
func (h *History) hasCopiesOf(node string) bool {
	tag := nodeTag(node)
	for range h.copies.read(func(name string) bool { return strings.Contains(name, tag) }) {
		return true
	}
	return false
}
