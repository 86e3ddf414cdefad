package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/setup"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/estimate"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/reports"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/reports/kubejob"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
)

type reportFlags struct {
	hosts, html, csv, since, experiment string
	earlier                             int
	detail                              bool
	pricing                             estimate.Pricing
	kubectl                             kubejob.Kubectl
	records                             []string
}

func (a *app) reportCommand() *cobra.Command {
	var f reportFlags
	c := &cobra.Command{
		Use:   "report [JOB... | --since PERIOD]",
		Short: "show how long jobs waited for images, what that cost, and which nodes were slow",
		Long: `With JOB, shows how long it waited for images, what it cost, why it was slow and what to do about it.
JOB is a Slurm or Flux job ID, such as 4711, 4711_2 or 4711+1, or the
name given to 'muster stage'. A login node gets the records from the controller. Jobs that shared
a pull without agents have theirs in your home directory. An array or a Flux batch gets one summary.

For Kubernetes, JOB is job/NAME or minicluster/NAME. That needs kubectl and no local agent, and
the price defaults to that of the nodes' instance type label.

With --since, summarizes the cluster: node-hours and money spent waiting, registry bytes saved,
the costliest images, nodes that are repeatedly slow, and what to prestage.

With neither, lists the jobs recorded on this node. Users see their own jobs; root sees all.

  muster report 4711 --instance hpc6a.48xlarge --html job.html
  muster report job/train -n research
  muster report --since 30d --price 2.88 --html month.html
  muster report $(muster report -q) --csv events.csv`,
		RunE: func(cmd *cobra.Command, jobs []string) error {
			q, since, err := f.query(jobs)
			if err != nil {
				return err
			}
			client, err := a.agentClient()
			if err != nil {
				return err
			}
			defer client.Close()
			q.Client = client
			q.Controller, q.Slurm = sync.OnceValue(func() reports.Source { return a.reportService(cmd.Context()) }), slurmClient()
			q.Own, q.Notes, q.HasIssuer = jobswarm.History{}, a.notes(), a.cfg.Cluster.Issuer != ""
			if !a.quiet && render.IsTerminal(a.err) {
				q.Progress = a.err
			}
			switch {
			case len(f.records) > 0:
				records, err := q.Records(cmd.Context(), f.records)
				if err != nil {
					return err
				}
				return json.NewEncoder(a.out).Encode(records)
			case f.since != "":
				return a.reportPeriod(cmd.Context(), q, since, f)
			case len(jobs) > 0:
				return a.reportJobs(cmd.Context(), q, jobs, f)
			}
			stages, err := q.List(cmd.Context())
			if errors.Is(err, control.ErrNoAgent) {
				return a.withoutHint(control.Errorf(control.CodeNoAgent, "your home directory has no records of jobs, and %v; "+
					"for a job that used agents, use 'muster report JOB'", err))
			}
			if err != nil {
				return err
			}
			if len(stages) == 0 {
				fmt.Fprintln(a.notes(), "muster: no jobs are recorded for you on this node; for one that ran on other nodes, use 'muster report JOB'")
			}
			return a.result(stages, func(w io.Writer) { reports.PrintList(w, stages, a.quiet) })
		},
	}
	c.Flags().SortFlags = false
	addPriceFlags(c, &f.pricing)
	c.Flags().BoolVar(&f.detail, "detail", false, "also show each node's phases, and where the bytes came from")
	c.Flags().StringVar(&f.since, "since", "", "sum up all jobs of a period, such as 30d, or since a date")
	c.Flags().StringVar(&f.hosts, "hosts", "", "nodes to query for a job that this node does not know; with --since, the nodes to summarize")
	c.Flags().StringVar(&f.html, "html", "", "write a self-contained page with charts to this file")
	c.Flags().StringVar(&f.csv, "csv", "", "write the nodes' times to this file, for 'muster estimate fit'")
	c.Flags().IntVar(&f.earlier, "earlier", 20, "number of earlier stages to compare nodes in, 0 to 50")
	c.Flags().StringVar(&f.experiment, "experiment", "muster", "label for the rows of --csv, such as the cluster's name")
	c.Flags().StringVarP(&f.kubectl.Namespace, "namespace", "n", "", "namespace of a Kubernetes Job (default: kubectl's)")
	c.Flags().StringVar(&f.kubectl.Context, "context", "", "kubeconfig context for a Kubernetes Job (default: kubectl's)")
	c.Flags().StringVar(&f.kubectl.Kubeconfig, "kubeconfig", "", "kubeconfig file for a Kubernetes Job (default: kubectl's)")
	c.Flags().StringSliceVar(&f.records, "records", nil, "print a node's records of these repositories; the report of a Kubernetes Job runs this on each node")
	c.Flags().Lookup("records").Hidden = true
	a.jsonFlag(c)
	return c
}

// reportService returns the controller's report service, or nil if this node knows no controller.
func (a *app) reportService(ctx context.Context) reports.Source {
	addr := setup.IssuerAddr(ctx, &a.cfg)
	if addr == "" {
		return nil
	}
	return reports.Service{Addr: addr, Munge: setup.SiteRealm(ctx).Munge}
}

// slurmClient finds Slurm when it is first needed.
func slurmClient() reports.SlurmClient {
	var in *install.SlurmInstallation
	return func(ctx context.Context, client string, args ...string) (string, error) {
		if in == nil {
			in = new(install.FindSlurm(ctx, "", ""))
		}
		if in.Conf == "" {
			return "", errors.New("slurm.conf not found")
		}
		return in.Run(ctx, client, args...)
	}
}

// withoutHint prints an error about a job, for which the usual advice about images and agents would be wrong.
func (a *app) withoutHint(err error) error {
	e, ok := errors.AsType[*control.Error](err)
	if !ok || e.Code != exitNoImage && e.Code != exitNoAgent {
		return err
	}
	fmt.Fprintf(plainWriter{a.err}, "muster: %v\n", err)
	return &coded{e.Code, errSaid}
}

// query validates the flags.
func (f reportFlags) query(jobs []string) (q reports.Query, since time.Time, err error) {
	kubernetes := slices.ContainsFunc(jobs, func(job string) bool { _, ok := kubejob.ParseName(job); return ok })
	switch {
	case !kubernetes && f.kubectl != (kubejob.Kubectl{}):
		err = usagef("--namespace, --context and --kubeconfig are for a Kubernetes Job, written as job/NAME or minicluster/NAME")
	case f.earlier < 0 || f.earlier > 50:
		err = usagef("--earlier is %d; it must be 0 to 50", f.earlier)
	case f.since != "" && (len(jobs) > 0 || f.csv != ""):
		err = usagef("--since cannot be combined with a job or --csv")
	case f.since != "":
		since, err = reports.ParseSince(f.since, time.Now())
	case len(jobs) == 0 && (f.html != "" || f.csv != ""):
		err = usagef("no job given; 'muster report' lists the jobs recorded on this node")
	}
	price, priceErr := reports.Price(f.pricing, f.csv != "")
	hosts, hostsErr := expandHosts(f.hosts)
	q = reports.Query{Hosts: hosts, Earlier: f.earlier, Price: price, Kubernetes: kubejob.Query{Kubectl: f.kubectl, Price: price}}
	if kubernetes && priceErr == nil {
		q.Kubernetes.Catalogue, priceErr = f.pricing.Instances()
	}
	return q, since, cmp.Or(err, priceErr, hostsErr)
}

func (a *app) reportPeriod(ctx context.Context, q reports.Query, since time.Time, f reportFlags) error {
	p, err := q.Period(ctx, since)
	if errors.Is(err, control.ErrNoAgent) {
		return a.withoutHint(control.Errorf(control.CodeNoAgent, "--since needs this node's agent or the controller's issuer, and neither answers (%v); "+
			"on a cluster without agents, use 'muster report $(muster report -q)'", err))
	}
	if err != nil {
		return err
	}
	if err := writeIfNamed(f.html, func(w io.Writer) error { return reports.PeriodPage(w, p) }); err != nil {
		return err
	}
	return a.result(p, func(w io.Writer) {
		reports.PrintPeriod(w, p)
		for _, note := range f.priceNotes() {
			fmt.Fprintln(w, note)
		}
	})
}

func (a *app) reportJobs(ctx context.Context, q reports.Query, jobs []string, f reportFlags) error {
	all, missing := q.Jobs(ctx, jobs...)
	if missing != nil && len(all) == 0 {
		return a.withoutHint(missing)
	}
	for _, r := range all {
		r.Notes = append(r.Notes, f.priceNotes()...)
	}
	a.updateIndexRemedies(ctx, all)
	if err := writeIfNamed(f.html, func(w io.Writer) error { return reports.Page(w, all, f.detail) }); err != nil {
		return err
	}
	if err := writeIfNamed(f.csv, func(w io.Writer) error { return reports.WriteCSV(w, all, f.experiment, f.pricing.Instance) }); err != nil {
		return err
	}
	verbosity := reports.Answer
	if f.detail {
		verbosity = reports.Detail
	} else if a.quiet {
		verbosity = reports.Headline
	}
	err := a.result(all, func(w io.Writer) { reports.Print(w, all, verbosity) })
	return cmp.Or(err, a.withoutHint(missing))
}

// priceNotes date the price of --instance, if that applies.
func (f reportFlags) priceNotes() []string {
	instance, _ := f.pricing.Find("") // query has reported any error
	if note := f.pricing.Note(instance); note != "" {
		return []string{note}
	}
	return nil
}
