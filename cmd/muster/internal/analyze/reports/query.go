// Package reports fetches agents' records for 'muster report' and presents what package report computes from them.
package reports

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/estimate"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/reports/kubejob"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/report"
)

// A Source has the records of a cluster's nodes.
type Source interface {
	Records(context.Context, control.RecordsRequest, func(control.RecordsEvent)) error
}

// A Query asks the local agent, which asks the others, or else the controller.
type Query struct {
	Client Source
	// Controller returns the issuer's Service, or nil if there is none. It is called only when needed, and may be nil.
	Controller func() Source
	HasIssuer  bool        // The settings name an issuer. Otherwise Controller may be a guess.
	Own        Source      // the user's jobs that ran without agents; may be nil
	Slurm      SlurmClient // nil without Slurm
	Hosts      []string
	Earlier    int
	Price      float64   // dollars per node-hour, or 0
	Progress   io.Writer // a terminal, or nil
	Notes      io.Writer // may be nil

	Kubernetes kubejob.Query
}

func (q Query) records(ctx context.Context, from Source, r control.RecordsRequest, each func(control.HostRecords)) ([]control.Record, error) {
	stages, answered := []control.Record{}, 0
	err := from.Records(ctx, r, func(e control.RecordsEvent) {
		stages = append(stages, e.Stages...)
		for _, h := range e.Hosts {
			each(h)
		}
		if answered += len(e.Hosts); q.Progress != nil {
			fmt.Fprintf(q.Progress, "\r%d nodes have responded", answered)
		}
	})
	if q.Progress != nil {
		fmt.Fprint(q.Progress, "\r\x1b[K")
	}
	return stages, err
}

// List returns the stages that the local agent has recorded, and the user's own.
func (q Query) List(ctx context.Context) ([]control.Record, error) {
	stages, err := q.records(ctx, q.Client, control.RecordsRequest{}, func(control.HostRecords) {})
	if q.Own == nil || err != nil && !errors.Is(err, control.ErrNoAgent) {
		return stages, err
	}
	own, ownErr := q.records(ctx, q.Own, control.RecordsRequest{}, func(control.HostRecords) {})
	if len(own) == 0 {
		return stages, cmp.Or(err, ownErr)
	}
	stages = append(stages, own...)
	slices.SortStableFunc(stages, func(a, b control.Record) int { return a.Began.Compare(b.Began) })
	return stages, nil
}

func (q Query) controller() Source {
	if q.Controller == nil {
		return nil
	}
	return q.Controller()
}

func (q Query) note(format string, args ...any) {
	if q.Notes != nil {
		fmt.Fprintf(q.Notes, "muster: "+format+"\n", args...)
	}
}

func isNotFound(err error) bool { return hasCode(err, control.CodeNotFound) }

func hasCode(err error, code int) bool {
	e, ok := errors.AsType[*control.Error](err)
	return ok && e.Code == code
}

// A recordedJob is the stages of one job, and what its nodes have recorded of them.
type recordedJob struct {
	stagedJob
	stages []control.Record
	hosts  []control.HostRecords
}

// mayHaveOtherStages reports whether a Slurm job may have run steps without this node, of which its agent knows nothing.
func (j recordedJob) mayHaveOtherStages() bool {
	return strings.HasPrefix(j.name, "slurm-") && len(j.nodes) != 1
}

// hasSilentNode reports whether a node did not answer. The controller may have copies of its records.
func (j recordedJob) hasSilentNode() bool {
	return slices.ContainsFunc(j.hosts, func(h control.HostRecords) bool { return h.Error != "" })
}

// adoptStages gives the job's name to the stages that it has begun with 'muster stage'. It drops what other jobs have recorded of them.
func (j *recordedJob) adoptStages() {
	for i, s := range j.stages {
		isInside := s.Within == j.name || strings.HasPrefix(s.Within, j.name+".")
		if !isInside {
			continue
		}
		j.stages[i].Job = s.Within
		for k, h := range j.hosts {
			j.hosts[k].Records = slices.DeleteFunc(h.Records, func(r control.Record) bool {
				namesNoJob := r.StartWait == nil && r.Within == "" // as in releases up to 0.3.0
				return r.ID == s.ID && r.Within != s.Within && !namesNoJob
			})
		}
	}
}

// mergeJobs joins the records of the same job, which may have run some steps with agents and some without.
func mergeJobs(staged, own []recordedJob) []recordedJob {
	for _, j := range own {
		i := slices.IndexFunc(staged, func(s recordedJob) bool { return s.name == j.name })
		if i < 0 {
			staged = append(staged, j)
			continue
		}
		staged[i].stages, staged[i].hosts = append(staged[i].stages, j.stages...), append(staged[i].hosts, j.hosts...)
	}
	return staged
}

func countStages(jobs []recordedJob) (n int) {
	for _, j := range jobs {
		n += len(j.stages)
	}
	return n
}

// find collects the records of a job's staging operations (stages). It queries the local agent, and also the controller if the local
// agent's records may be incomplete. It adds the records in the user's home directory, which cover job steps that ran without an agent.
func (q Query) find(ctx context.Context, job string) ([]recordedJob, error) {
	meanings := q.meanings(ctx, job)
	staged, err := q.findAt(ctx, q.Client, meanings)
	_, isKubernetes := kubejob.ParseName(job)
	noAgent := errors.Is(err, control.ErrNoAgent)
	if isKubernetes || err != nil && !noAgent && !isNotFound(err) {
		return staged, err
	}
	var own []recordedJob
	if q.Own != nil {
		own, _ = q.findAt(ctx, q.Own, meanings)
	}
	cause := errors.New("this node has no running agent")
	mayLackStages := err != nil || slices.ContainsFunc(staged, recordedJob.mayHaveOtherStages) || slices.ContainsFunc(staged, recordedJob.hasSilentNode)
	if mayLackStages && q.controller() != nil {
		staged, cause = q.askController(ctx, meanings, staged, err == nil)
	}
	switch {
	case len(staged)+len(own) > 0:
		found := mergeJobs(staged, own)
		q.noteForgotten(ctx, job, meanings, found[0])
		return found, nil
	case isArrayTask(job) && len(meanings) == 1:
		return nil, control.Errorf(control.CodeNotFound, "job %s: Slurm does not know this array task, or no longer does; "+
			"give the task's own ID, which its script has in $SLURM_JOB_ID", job)
	case isNotFound(cause):
		return nil, cause
	case noAgent:
		return nil, control.Errorf(control.CodeNoAgent, "job %s: your home directory has no record of it, and %v; "+
			"if the cluster has agents, run this on one of the job's nodes or on the controller; without them, a fast start on one node leaves no record, nor does a command that the wrapper leaves to Apptainer", job, cause)
	}
	return nil, err
}

// controllerTimeout bounds the wait for more records, if this node has a job's.
const controllerTimeout = 30 * time.Second

// askController returns the controller's records, or the local ones if they have more stages. The error is the controller's.
func (q Query) askController(ctx context.Context, meanings [][]stagedJob, local []recordedJob, hasAllJobs bool) ([]recordedJob, error) {
	if hasAllJobs {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, controllerTimeout)
		defer cancel()
	}
	remote, err := q.findAt(ctx, q.controller(), meanings)
	shouldHaveAnswered := q.HasIssuer || ctx.Err() != nil
	if hasAllJobs && shouldHaveAnswered && err != nil && !isNotFound(err) {
		q.note("steps that ran without this node may be missing, because the controller did not answer: %v", err)
	}
	if countStages(remote) >= countStages(local) { // it also has a stage's earlier runs, and copies of lost records
		return remote, err
	}
	return local, err
}

// findAt returns the jobs of the first meaning that has any, and an error unless it found all of them.
func (q Query) findAt(ctx context.Context, source Source, meanings [][]stagedJob) (found []recordedJob, notFound error) {
	for _, jobs := range meanings {
		for _, job := range jobs {
			request := control.RecordsRequest{Job: job.name, Hosts: job.nodes[:min(len(job.nodes), maxHints)], Earlier: q.Earlier}
			if len(q.Hosts) > 0 {
				request.Hosts = q.Hosts
			}
			j := recordedJob{stagedJob: job}
			var err error
			j.stages, err = q.records(ctx, source, request, func(h control.HostRecords) { j.hosts = append(j.hosts, h) })
			switch {
			case err == nil:
				j.adoptStages()
				found = append(found, j)
			case isNotFound(err):
				notFound = cmp.Or(notFound, err)
			default:
				return nil, err
			}
		}
		if len(found) == len(jobs) {
			return found, nil
		}
		if len(found) > 0 {
			break
		}
	}
	return found, notFound
}

// Jobs returns a report for each stage of the jobs. If some jobs have no records, it returns the others' reports and an error.
func (q Query) Jobs(ctx context.Context, jobs ...string) (all []*report.Report, err error) {
	var notFound []error
	history := sync.OnceValues(func() ([]control.Record, []control.HostRecords) { return q.ownRecords(ctx, time.Unix(1, 0)) })
	for _, job := range jobs {
		found, err := q.find(ctx, job)
		if name, ok := kubejob.ParseName(job); ok && err != nil { // a stage can have such a name too
			r, err := q.Kubernetes.Report(ctx, name)
			if err != nil {
				return nil, err
			}
			all = append(all, r)
			continue
		}
		if isNotFound(err) || hasCode(err, control.CodeNoAgent) {
			notFound = append(notFound, err)
			continue
		}
		if err != nil {
			return nil, err
		}
		reports, err := q.reportsOf(append(found, neighborsWithoutAgents(found, history)))
		if err != nil {
			return nil, fmt.Errorf("job %s: %w", job, err)
		}
		all = append(all, reports[:countStages(found)]...)
	}
	var distinct []*report.Report // a job may be named twice, or also as part of its array
	for _, same := range groupBy(all, func(r *report.Report) string { return r.Job + " " + r.Stage }) {
		distinct = append(distinct, same[0])
	}
	return distinct, errors.Join(notFound...)
}

// neighborsWithoutAgents returns the stages of the user's other jobs that waited on a node together with the given jobs, if no agent has
// divided that time.
func neighborsWithoutAgents(jobs []recordedJob, history func() ([]control.Record, []control.HostRecords)) (neighbors recordedJob) {
	asked, byNode := map[string]bool{}, map[string][]control.Record{}
	for _, j := range jobs {
		for _, h := range j.hosts {
			for _, r := range h.Records {
				asked[r.ID] = true
				if r.Agentless {
					byNode[h.Host] = append(byNode[h.Host], r)
				}
			}
		}
	}
	if len(byNode) == 0 {
		return neighbors
	}
	endOf := func(r control.Record) time.Time { return r.Began.Add(max(r.State.Took, r.Waits.Until)) }
	stages, own := history()
	isNeighbor := map[string]bool{}
	for _, h := range own {
		for _, r := range h.Records {
			overlaps := func(mine control.Record) bool { return r.Began.Before(endOf(mine)) && mine.Began.Before(endOf(r)) }
			isNeighbor[r.ID] = isNeighbor[r.ID] || slices.ContainsFunc(byNode[h.Host], overlaps)
		}
	}
	isUnrelated := func(r control.Record) bool { return asked[r.ID] || !isNeighbor[r.ID] }
	neighbors.stages = slices.DeleteFunc(slices.Clone(stages), isUnrelated)
	for _, h := range own {
		h.Records = slices.DeleteFunc(slices.Clone(h.Records), isUnrelated)
		if len(h.Records) > 0 {
			neighbors.hosts = append(neighbors.hosts, h)
		}
	}
	return neighbors
}

// reportsOf evaluates the members of a job together, because they may have shared nodes and downloads.
func (q Query) reportsOf(members []recordedJob) ([]*report.Report, error) {
	var whole recordedJob
	for _, j := range members {
		whole.stages, whole.hosts = append(whole.stages, j.stages...), append(whole.hosts, j.hosts...)
	}
	all, err := report.OfJob(whole.stages, whole.hosts, q.Price)
	if err != nil {
		return nil, err
	}
	rest := all
	for _, j := range members {
		labelMembers(rest[:len(j.stages)], j.task)
		noteIdleNodes(rest[:len(j.stages)], len(j.nodes))
		rest = rest[len(j.stages):]
	}
	return all, nil
}

// Records returns all that the one host in q.Hosts has recorded of the images in some repositories.
func (q Query) Records(ctx context.Context, repositories []string) (found control.HostRecords, err error) {
	if len(q.Hosts) != 1 {
		return found, input.Errorf("--records needs one node in --hosts")
	}
	_, err = q.records(ctx, q.Client, control.RecordsRequest{Since: time.Unix(1, 0), Hosts: q.Hosts}, func(h control.HostRecords) { found = h })
	if err == nil && found.Error != "" {
		err = errors.New(found.Error)
	}
	found.Records = slices.DeleteFunc(found.Records, func(r control.Record) bool {
		return !slices.Contains(repositories, kubejob.Repository(r.Image))
	})
	return found, err
}

// Price returns dollars per node-hour, or 0 if none was given. For an export, any instance type will do as a label.
func Price(p estimate.Pricing, export bool) (float64, error) {
	instance, err := p.Find("")
	if err != nil || p.Price == "" && (p.Instance == "" || export && instance.Price == 0) {
		return 0, err
	}
	price, err := p.Parameter(instance)
	if err == nil && price.Mid <= 0 {
		err = input.Errorf("--price is %s; it must be more than 0 dollars per node-hour", p.Price)
	}
	return price.Mid, err
}

// WriteCSV writes the hosts' times in the columns that 'muster estimate fit' reads.
func WriteCSV(w io.Writer, all []*report.Report, experiment, instance string) error {
	var events []costmodel.Event
	for _, r := range all {
		site := report.Site{Experiment: experiment, Instance: cmp.Or(instance, r.Instance, "unknown")}
		events = append(events, report.Events(r, site)...)
	}
	if len(events) == 0 {
		return input.Errorf("no node became ready after fetching or mounting an image, so there is nothing to export")
	}
	return costmodel.WriteEvents(w, events)
}
