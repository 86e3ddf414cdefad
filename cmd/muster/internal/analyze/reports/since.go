package reports

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/report"
)

// Period sums up all stages that began at or after since, including those that the user's jobs ran without agents.
func (q Query) Period(ctx context.Context, since time.Time) (*report.Period, error) {
	c, p, err := q.periodAt(ctx, q.Client, since)
	isPartial := err == nil && (len(p.Restricted) > 0 || p.Hosts == 1)
	mayLackNodes := isPartial || errors.Is(err, control.ErrNoAgent)
	if mayLackNodes && q.controller() != nil {
		if all, whole, controllerErr := q.periodAt(ctx, q.controller(), since); controllerErr == nil {
			c, p, err = all, whole, nil
		}
	}
	if err != nil {
		return nil, err
	}
	_, own := q.ownRecords(ctx, since)
	own = slices.DeleteFunc(own, func(h control.HostRecords) bool {
		return len(q.Hosts) > 0 && !slices.ContainsFunc(q.Hosts, func(host string) bool { return control.HostName(host) == h.Host })
	})
	if len(own) == 0 {
		return p, nil // it says what is missing
	}
	for _, h := range own {
		c.Add(h)
	}
	return c.Period(q.Price), nil
}

// ownRecords returns the stages in the user's home directory, and their nodes' records from since on.
func (q Query) ownRecords(ctx context.Context, since time.Time) (stages []control.Record, own []control.HostRecords) {
	if q.Own == nil {
		return nil, nil
	}
	isOnlyNote := func(r control.Record) bool { return r.State.Took == 0 && r.State.Total == 0 }
	stages, _ = q.records(ctx, q.Own, control.RecordsRequest{Since: since}, func(h control.HostRecords) { // a user without a home has none
		h.Records = slices.DeleteFunc(h.Records, isOnlyNote)
		if len(h.Records) > 0 {
			own = append(own, h)
		}
	})
	return stages, own
}

// periodAt returns a source's period, and the collector that has its records.
func (q Query) periodAt(ctx context.Context, source Source, since time.Time) (*report.Collector, *report.Period, error) {
	c := report.NewCollector(since)
	if _, err := q.records(ctx, source, control.RecordsRequest{Since: since, Hosts: q.Hosts}, c.Add); err != nil {
		return nil, nil, err
	}
	switch p := c.Period(q.Price); {
	case p.Hosts > 0:
		return c, p, nil
	case len(p.Silent) > 0:
		return nil, nil, fmt.Errorf("no node responded; %s: %s", p.Silent[0].Host, p.Silent[0].Why)
	}
	return nil, nil, errors.New("the running agent is too old for --since; restart it with this version")
}

// ParseSince reads a duration before now, or a date in local time.
func ParseSince(text string, now time.Time) (time.Time, error) {
	if d, err := units.ParseDuration(text, 0); err == nil && d > 0 {
		return now.Add(-d), nil
	}
	for _, layout := range []string{time.DateOnly, time.DateTime, periodLayout, "2006-01-02T15:04:05", time.RFC3339} {
		if t, err := time.ParseInLocation(layout, text, now.Location()); err == nil && t.Before(now) && t.Unix() > 0 {
			return t, nil
		}
	}
	return time.Time{}, input.Errorf("--since is %.40q; write a duration such as 30d or 12h, or a past date such as 2026-01-31", text)
}
