package main

import (
	"cmp"
	"io"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/estimate"
	"github.com/muster-hpc/muster/costmodel"
)

func (a *app) estimateFitCommand() *cobra.Command {
	var out, name, export string
	c := &cobra.Command{
		Use:   "fit EVENTS... -o MODEL",
		Short: "fit a model on a site's own pulls",
		Long: `Fits a model for 'muster estimate --model'. EVENTS are CSV files from 'muster report --csv' or
'muster study', or the JSON output of kubernetes-event-exporter or 'kubectl get events'.
A fit needs at least three runs that were not cached.`,
		Args: arguments(cobra.MinimumNArgs(1)),
		RunE: func(_ *cobra.Command, args []string) error {
			if out == "" && export == "" {
				return usagef("no output file: give -o MODEL")
			}
			events, err := estimate.ReadEvents(args...)
			if err != nil {
				return err
			}
			if err := writeIfNamed(export, func(w io.Writer) error { return costmodel.WriteEvents(w, events) }); err != nil || out == "" {
				return err
			}
			m, err := estimate.Fit(events, cmp.Or(name, filepath.Base(args[0])))
			if err != nil {
				return err
			}
			if err := writeFile(out, func(w io.Writer) error { return costmodel.WriteModel(w, m) }); err != nil {
				return err
			}
			if caveat := estimate.KubernetesCaveat(events); caveat != "" {
				a.warn(caveat)
			}
			return a.result(m.Summary(), func(w io.Writer) { estimate.PrintFit(w, m.Summary(), out) })
		},
	}
	c.Flags().StringVarP(&out, "output", "o", "", "file to write the model to")
	c.Flags().StringVar(&name, "name", "", "name of the data in estimates; by default the first file's name")
	c.Flags().StringVar(&export, "csv", "", "write the events, as they were read, to this file")
	a.jsonFlag(c)
	return c
}

func (a *app) estimateEvaluateCommand() *cobra.Command {
	var e estimate.Evaluation
	c := &cobra.Command{
		Use:   "evaluate EVENTS",
		Short: "measure the error of estimates on recorded pulls",
		Long: `With --model, scores that model on events that it was not fitted on. Otherwise cross-validates:
each fold is predicted by a model of the other folds, and compared with two linear baselines.

Errors are |predicted - observed| / observed: mdape is their median, p90 their 90th percentile.
Cached pulls (suspect_cached, or pull_s of 0.05 or less) are dropped, like shared and disrupted starts.`,
		Args: arguments(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if e.Model != "" && (cmd.Flags().Changed("folds") || cmd.Flags().Changed("by") || e.UpTo != 0) {
				return usagef("--model cannot be combined with --folds, --by or --up-to, which fit their own models")
			}
			scores, print, err := e.Run(args[0])
			if err != nil {
				return err
			}
			return a.result(scores, print)
		},
	}
	c.Flags().StringVar(&e.Model, "model", "", "model from 'muster estimate fit'")
	c.Flags().IntVar(&e.Folds, "folds", 10, "number of folds")
	c.Flags().StringVar(&e.By, "by", string(costmodel.ByRun), "what is held out together: run, image or cluster")
	c.Flags().Uint64Var(&e.Seed, "seed", 1, "seed of the split into folds")
	c.Flags().IntVar(&e.UpTo, "up-to", 0, "fit on clusters of up to this many nodes and predict larger ones")
	a.jsonFlag(c)
	return c
}
