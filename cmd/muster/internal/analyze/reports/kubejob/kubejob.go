// Package kubejob reports on the start of a Kubernetes Job.
//
//  1. kubectl lists the Job, its pods and their nodes. The pods that were created first, as many as run in parallel,
//     are the Job's start; later ones replace or follow them.
//  2. A node begins when the first of these pods is scheduled to it, and is ready when all their containers have
//     started. Kubernetes records both in whole seconds.
//  3. kubectl exec asks each node's agent, through the chart's pod, for its records of the Job's images. Those from
//     that time give the waiting, the bytes and the phases.
//  4. Both are merged into one record per node, from which package report computes the report as for any other job.
//
// Whatever is missing apart from the Job and its pods becomes a note in the report.
package kubejob

import (
	"context"
	"fmt"
	"regexp"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/report"
)

// Running is the readiness in the report of a Job: all containers have started.
const Running control.Ready = "running"

// The Flux Operator gives a MiniCluster's Job the MiniCluster's name.
var reference = regexp.MustCompile(`^(?i:jobs?(?:\.batch)?|miniclusters?(?:\.flux-framework\.org)?)/([a-z0-9][a-z0-9.-]*)$`)

// ParseName returns the name in kubectl's TYPE/NAME form, if the type is a Job or a MiniCluster.
func ParseName(arg string) (name string, ok bool) {
	if m := reference.FindStringSubmatch(arg); m != nil {
		return m[1], true
	}
	return "", false
}

// A Query selects a cluster and says what its nodes cost.
type Query struct {
	Kubectl
	Price     float64             // dollars per node-hour, or 0
	Catalogue costmodel.Catalogue // prices the nodes by their instance type label if Price is 0
}

// Report returns the report of the named Job.
func (q Query) Report(ctx context.Context, name string) (*report.Report, error) {
	j, pods, err := q.job(ctx, name)
	if err != nil {
		return nil, err
	}
	s, err := startOf(j, pods)
	if err != nil {
		return nil, err
	}
	q.askAgents(ctx, s)
	types, typesErr := q.instanceTypes(ctx)
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	r, err := s.report(q.Price)
	switch {
	case err != nil:
		return nil, err
	case typesErr == nil:
		q.applyInstanceTypes(r, types)
	case q.Price == 0:
		r.Notes = append(r.Notes, fmt.Sprintf("no cost, because the nodes' instance types cannot be read: %v", typesErr))
	}
	return r, nil
}

// some joins the first few names of a list.
func some(names []string) string {
	const shown = 5
	if len(names) > shown {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:shown], ", "), len(names)-shown)
	}
	return strings.Join(names, ", ")
}
