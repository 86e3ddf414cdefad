package main

import (
	"encoding/json"
	"errors"
	"strings"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/study"
)

func (a *app) studyCommand() *cobra.Command {
	s := &study.Study{Config: &a.cfg, Open: a.repository, WriteFile: writeFile, Log: a.err}
	var hosts string
	var dryRun bool
	c := &cobra.Command{
		Use:   "study PARAMETERS.yaml -o DIR",
		Short: "measure pulls of generated images with each strategy",
		Long: `Generates images that compress like real software, pushes them, and pulls each with every
available strategy, always with a cold cache. Writes DIR/events.csv for 'muster estimate fit'
and DIR/study.html. An interrupted study resumes where it stopped.

  uri: registry.example.org/study      # container-crafter's files are accepted
  sizes: [{total: 50MB}, {total: 2GB}] # compressed
  layers: [{exact: 9}, {exact: 125}]   # or min and max
  iterations: 3

Strategies: ` + strings.Join(study.StrategyNames(), ", ") + `.
muster-lazy mounts the image with an index and a startup profile, and is timed until the first
output of a program that reads an eighth of it. muster-mounted and muster-complete are first
pulls without an index, on all --hosts through this node's agent. All but these two run on all
nodes at once through --launch, or without it on this node only.`,
		Args: arguments(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if s.Out == "" && !dryRun {
				return usagef("no output directory: give -o DIR")
			}
			if s.Hosts, err = expandHosts(hosts); err != nil {
				return err
			}
			s.Progress, s.Agent = a.notes(), a.control
			if err := s.Load(cmd.Context(), args[0]); err != nil {
				return err
			}
			if dryRun {
				p := s.Preview()
				return a.result(p, p.Print)
			}
			rows, err := s.Run(cmd.Context())
			if len(rows) == 0 && err != nil {
				return err
			}
			return errors.Join(err, a.result(rows, s.Print))
		},
	}
	c.Flags().StringVarP(&s.Out, "output", "o", "", "directory for the results")
	c.Flags().StringVar(&hosts, "hosts", "", "nodes that pull; by default this one")
	c.Flags().StringVar(&s.Launch, "launch", "", "prefix that runs a command on a node: 'ssh {host}' or 'srun -N1 -n1 -w {host}'")
	c.Flags().StringSliceVar(&s.Strategies, "strategies", nil, "strategies to measure; by default all that are installed")
	c.Flags().StringVar(&s.Instance, "instance", "unknown", "instance type to record in the events")
	c.Flags().StringVar(&s.Experiment, "experiment", "study", "label for the events, such as the cluster's name")
	c.Flags().BoolVar(&dryRun, "dry-run", false, "only show the images, runs and registry traffic")
	a.jsonFlag(c)
	c.AddCommand(&cobra.Command{
		Use:    "pull STRATEGY IMAGE",
		Short:  "time one pull into an empty directory; --launch runs this on each node",
		Args:   arguments(cobra.ExactArgs(2)),
		Hidden: true,
		RunE: func(cmd *cobra.Command, args []string) error {
			p, err := s.PullHere(cmd.Context(), args[0], args[1])
			if err != nil {
				return err
			}
			return json.NewEncoder(a.out).Encode(p)
		},
	})
	c.AddCommand(&cobra.Command{
		Use:    "program ROOT",
		Short:  "read the startup working set of a generated image, and print one line",
		Args:   arguments(cobra.ExactArgs(1)),
		Hidden: true,
		RunE:   func(_ *cobra.Command, args []string) error { return study.Program(a.out, args[0]) },
	})
	return c
}
