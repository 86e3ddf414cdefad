package main

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/plan"
	"github.com/muster-hpc/muster/planner"
)

func (a *app) planCommand() *cobra.Command {
	o := plan.Options{Opener: a.opener()}
	c := &cobra.Command{
		Use:   "plan JOBFILE|IMAGE [--hosts LIST]",
		Short: "show how an image would be distributed to a job's nodes, and how long it would take",
		Long: `Prints the plan that a job's agents would follow: which nodes fetch from the registry, how much
each sends to others, and the times that 'muster estimate' predicts for these links. Only the
manifest, config and index are fetched, and no agent is needed.

JOBFILE is as for 'muster estimate'. With several images, --json prints an array of plans.`,
		Args: arguments(cobra.RangeArgs(1, 2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if cmd.Flags().Changed("link") && o.Link <= 0 {
				return usagef("--link must be more than 0")
			}
			plans, err := plan.Run(cmd.Context(), args, o)
			if err != nil {
				return err
			}
			return a.result(perImage(plans))
		},
	}
	addEstimateFlags(c, &o.Options)
	f := c.Flags()
	f.StringVar(&o.Seeds, "seeds", "", "nodes that may reach the registry; by default cluster.seeds, or all")
	f.StringVar(&o.Slow, "slow", "", "nodes that do not forward to others")
	f.Var(&o.Link, "link", "rate of each node's link, such as 100Gbit/s; a bare number is Mbit/s; by default as in 'muster estimate'")
	f.Var(&o.OriginLink, "origin-link", "total rate of the registry or file system; by default as in 'muster estimate'")
	f.Var(&o.OriginLink, "origin-rate", "same as --origin-link")
	f.Var(&o.OriginLink, "shared-fs", "same as --origin-link")
	f.IntVar(&o.Params.Trees, "trees", 0, "approximate number of trees; by default chosen from the number of nodes")
	f.IntVar(&o.Params.Fanout, "fanout", 0, fmt.Sprintf("children of a node in a distribution tree; by default %d", planner.DefaultFanout))
	a.jsonFlag(c)
	markAdvanced(c, "origin-rate", "shared-fs", "trees", "fanout", "slow", "model", "catalogue")
	return c
}

// perImage presents the results for a job's images. In JSON, one is an object and several are an array.
func perImage[T interface{ Print(io.Writer) }](all []T) (any, func(io.Writer)) {
	if len(all) == 1 {
		return all[0], all[0].Print
	}
	return all, func(w io.Writer) {
		for _, r := range all {
			r.Print(w)
			fmt.Fprintln(w)
		}
	}
}
