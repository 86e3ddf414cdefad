package history

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
)

// search finds a job's operations on other nodes: the given ones, or from a scheduler all members.
func (h *History) search(ctx context.Context, q query, nodes []string) ([]control.Record, error) {
	isScheduler := h.node.Scheduler(h.node.Name)
	var silent []string
	if len(nodes) == 0 && isScheduler {
		for _, m := range h.node.Members() {
			nodes = append(nodes, m.Name)
		}
		silent = h.departed()
	}
	type answer struct {
		response
		err error
	}
	answers := cluster.FanOut(nodes, collectFanOut, func(node string) (a answer) {
		ctx, cancel := context.WithTimeout(ctx, collectTimeout)
		defer cancel()
		host, err := h.node.Lookup(ctx, node)
		if a.err = err; err == nil && host.Name != h.node.Name {
			a.response, a.err = cluster.Ask(ctx, h.node, host, recordsRPC, q)
		}
		return a
	})
	newest := map[string]control.Record{}
	for i, a := range answers {
		if a.err != nil {
			h.Log.Info("cannot get a node's records", "host", nodes[i], "cause", a.err)
			silent = append(silent, control.HostName(nodes[i]))
		}
		for _, r := range a.Records {
			if old, ok := newest[r.ID]; !ok || old.Began.Before(r.Began) {
				newest[r.ID] = r
			}
		}
	}
	if len(newest) > 0 {
		return slices.SortedFunc(maps.Values(newest), byStart), nil
	}
	remedy := "check the job ID, and note that only jobs with an image have a report"
	switch {
	case !isScheduler:
		remedy = fmt.Sprintf("node %s knows only jobs that it ran, so run this on one of the job's nodes or on the controller", h.node.Name)
	case len(silent) > 0:
		remedy = fmt.Sprintf("check the job ID, or if it ran on a node that did not respond (%.100s), try again when that is up", strings.Join(silent, ","))
	}
	return nil, control.Errorf(control.CodeNotFound, "job %s: no stage of it by this user was found; %s", q.Job, remedy)
}

func byStart(x, y control.Record) int {
	return cmp.Or(x.Began.Compare(y.Began), cmp.Compare(x.ID, y.ID))
}
