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
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/estimate"
	"github.com/muster-hpc/muster/cmd/muster/internal/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubejob"
	"github.com/muster-hpc/muster/cmd/muster/internal/units"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/jobhooks/flux"
	"github.com/muster-hpc/muster/report"
)

// A Query asks the local agent, which asks the others.
type Query struct {
	Client   *control.Client
	Hosts    []string
	Earlier  int
	Price    float64   // dollars per node-hour, or 0
	Progress io.Writer // a terminal, or nil

	Kubernetes kubejob.Query
}

func (q Query) records(ctx context.Context, r control.RecordsRequest, each func(control.HostRecords)) ([]control.Record, error) {
	stages, answered := []control.Record{}, 0
	err := q.Client.Records(ctx, r, func(e control.RecordsEvent) {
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

// List returns the stages that the local agent has recorded.
func (q Query) List(ctx context.Context) ([]control.Record, error) {
	return q.records(ctx, control.RecordsRequest{}, func(control.HostRecords) {})
}

// jobNames are the names that a job may have been staged under: hooks prefix the scheduler's job ID.
func jobNames(job string) []string {
	names := []string{job}
	if strings.Trim(job, "0123456789.") == "" {
		names = append(names, "slurm-"+job)
	}
	if id, err := flux.ParseID(job); err == nil {
		names = append(names, "flux-"+id.String())
	}
	return names
}

func (q Query) find(ctx context.Context, job string) (stages []control.Record, hosts []control.HostRecords, err error) {
	var notFound error
	for _, name := range jobNames(job) {
		request := control.RecordsRequest{Job: name, Hosts: q.Hosts, Earlier: q.Earlier}
		stages, err = q.records(ctx, request, func(h control.HostRecords) { hosts = append(hosts, h) })
		if e, ok := errors.AsType[*control.Error](err); !ok || e.Code != control.CodeNotFound {
			return stages, hosts, err
		}
		notFound = cmp.Or(notFound, err)
	}
	return nil, nil, notFound
}

// Jobs returns a report for each stage of the jobs.
func (q Query) Jobs(ctx context.Context, jobs ...string) (all []*report.Report, err error) {
	for _, job := range jobs {
		stages, hosts, err := q.find(ctx, job)
		if name, ok := kubejob.ParseName(job); ok && err != nil { // a stage can have such a name too
			r, err := q.Kubernetes.Report(ctx, name)
			if err != nil {
				return nil, err
			}
			all = append(all, r)
			continue
		}
		if err != nil {
			return nil, err
		}
		for _, s := range stages {
			r, err := report.Of(s, hosts, q.Price)
			if err != nil {
				return nil, fmt.Errorf("job %s: %w", job, err)
			}
			all = append(all, r)
		}
	}
	return all, nil
}

// Records returns all that the one host in q.Hosts has recorded of the images in some repositories.
func (q Query) Records(ctx context.Context, repositories []string) (found control.HostRecords, err error) {
	if len(q.Hosts) != 1 {
		return found, input.Errorf("--records needs one node in --hosts")
	}
	_, err = q.records(ctx, control.RecordsRequest{Since: time.Unix(1, 0), Hosts: q.Hosts}, func(h control.HostRecords) { found = h })
	if err == nil && found.Error != "" {
		err = errors.New(found.Error)
	}
	found.Records = slices.DeleteFunc(found.Records, func(r control.Record) bool {
		return !slices.Contains(repositories, kubejob.Repository(r.Image))
	})
	return found, err
}

// Period sums up all stages that began at or after since.
func (q Query) Period(ctx context.Context, since time.Time) (*report.Period, error) {
	c := report.NewCollector(since)
	if _, err := q.records(ctx, control.RecordsRequest{Since: since, Hosts: q.Hosts}, c.Add); err != nil {
		return nil, err
	}
	switch p := c.Period(q.Price); {
	case p.Hosts > 0:
		return p, nil
	case len(p.Silent) > 0:
		return nil, fmt.Errorf("no node responded; %s: %s", p.Silent[0].Host, p.Silent[0].Why)
	}
	return nil, errors.New("the running agent is too old for --since; restart it with this version")
}

// ParseSince reads a duration before now, or a date in local time.
func ParseSince(text string, now time.Time) (time.Time, error) {
	if d, err := units.ParseDuration(text, 0); err == nil && d > 0 {
		return now.Add(-d), nil
	}
	for _, layout := range []string{time.DateOnly, time.DateTime, "2006-01-02T15:04:05", time.RFC3339} {
		if t, err := time.ParseInLocation(layout, text, now.Location()); err == nil && t.Before(now) && t.Unix() > 0 {
			return t, nil
		}
	}
	return time.Time{}, input.Errorf("--since is %.40q; write a duration such as 30d or 12h, or a past date such as 2026-01-31", text)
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
		return input.Errorf("no node became ready, so there is nothing to export")
	}
	return costmodel.WriteEvents(w, events)
}
