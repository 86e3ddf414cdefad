package main

import (
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/estimate"
	"github.com/muster-hpc/muster/costmodel"
)

// commonParameters lists the cost model's parameters whose values a user is likely to know.
var commonParameters = []string{
	costmodel.ParamLink, costmodel.ParamOrigin, costmodel.ParamSharedFS, costmodel.ParamRate, costmodel.ParamTouched, costmodel.ParamRamp,
}

func (a *app) estimateCommand() *cobra.Command {
	o := estimate.Options{Given: map[string]*string{}}
	var page string
	var detail bool
	c := &cobra.Command{
		Use:   "estimate JOBFILE|IMAGE|DIR|SIZES...",
		Short: "estimate the time and cost of starting a job's images",
		Long: `Estimates how long a job's nodes wait for their images and what that costs, with plain pulls,
with muster and with other strategies. Only manifests are fetched, and the indexes of images
that are versions of one repository, to show what reusing their unchanged files saves.

JOBFILE is a Slurm or Flux script, a Flux jobspec, a Kubernetes Job or JobSet, a MiniCluster, a
LeaderWorkerSet, or a job of Kubeflow, Ray or Volcano. It gives the images, who pulls them, the
node count and the time limit; flags and further arguments override it. Notes say what was
assumed or not followed.
IMAGE is in a registry, or a file that the nodes would read from the shared file system.
DIR is a model or environment on the shared file system, written as a path. It is only listed.
SIZES are compressed layers in place of an image: 20GB, 16x12MB, NAME=30MB@base+900MB. Layers
with the same label after @ are shared. Images are pulled in order, and nodes cache layers.
20GB is a single layer, which starts more slowly than 10x2GB.

Each parameter takes a value or a range: 10Gbit/s, 3..5MB/s, 22..31.5..46MB/s. --detail
lists all parameters and says which are fitted or assumed.

  muster estimate --instance p4d.24xlarge train.sbatch
  muster estimate --hosts 32 --price 2.88 --time 2h ghcr.io/org/app:1`,
		Args: arguments(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if o.Hosts != "" && !strings.ContainsAny(o.Hosts, "0123456789,") {
				return usagef("--hosts is %.40q, not a number or a host list; see 'muster estimate --help'", o.Hosts)
			}
			r, err := estimate.Run(cmd.Context(), a.repository, args, o)
			if err != nil {
				return err
			}
			r.Indexes = estimate.Indexes{
				HasLocation: a.cfg.Index.Location != "",
				Exist:       func(ref string) bool { return a.opener().StartsLazily(cmd.Context(), ref, o.Platform) },
			}
			if err := writeIfNamed(page, r.Page); err != nil {
				return err
			}
			if detail {
				return a.result(r, r.Print)
			}
			return a.result(r, r.PrintAnswer)
		},
	}
	c.Flags().SortFlags = false // the model's parameters come last
	c.SetFlagErrorFunc(func(asked *cobra.Command, err error) error {
		if asked == c {
			err = suggestFlag(err, foreignEstimateFlags)
		}
		return c.Root().FlagErrorFunc()(asked, err)
	})
	addEstimateFlags(c, &o)
	c.Flags().BoolVar(&detail, "detail", false, "also show the error, other strategies and all parameters")
	a.jsonFlag(c)
	c.Flags().StringVar(&o.Registry, "registry", "", "registry of the images, such as ghcr.io; by default taken from their names")
	c.Flags().IntVar(&o.Times, "times", 1, "number of consecutive runs on the same nodes")
	c.Flags().StringVar(&page, "html", "", "write a self-contained page with charts to this file")
	c.Flags().BoolVar(&o.Measure, "measure", false, "measure this machine's indexing rate (takes two seconds)")
	// Every muster command gets here, so the study's model is only loaded when help is asked for.
	for _, name := range slices.Sorted(maps.Keys(costmodel.Defaults(&costmodel.Model{}, ""))) {
		o.Given[name] = c.Flags().String(name, "", "")
		if !slices.Contains(commonParameters, name) {
			markAdvanced(c, name)
		}
	}
	markAdvanced(c, "registry", "measure", "catalogue")
	c.SetHelpFunc(func(asked *cobra.Command, args []string) {
		for name, p := range costmodel.Defaults(costmodel.Study(), "") {
			c.Flags().Lookup(name).Usage = estimate.FlagHelp(p)
		}
		c.Parent().HelpFunc()(asked, args)
	})
	c.AddCommand(a.estimateFitCommand(), a.estimateEvaluateCommand(), a.estimateInstancesCommand())
	return c
}

// addEstimateFlags defines the flags that estimate and plan share.
func addEstimateFlags(c *cobra.Command, o *estimate.Options) {
	c.Flags().StringVar(&o.Hosts, "hosts", "", "number of nodes, or a host list such as node[01-16]")
	addPriceFlags(c, &o.Pricing)
	c.Flags().StringVar(&o.Time, "time", "", "length of the run, such as 2h; by default the job's time limit")
	c.Flags().StringVar(&o.Model, "model", "", "model from 'muster estimate fit'; by default the study's")
	c.Flags().StringVar(&o.Platform, "platform", "", "platform of the images, such as linux/arm64; by default this machine's")
}

const catalogueHelp = "CSV file that overrides the instance catalogue (default " + estimate.SiteCatalogue + " if it exists)"

func addPriceFlags(c *cobra.Command, p *estimate.Pricing) {
	c.Flags().StringVar(&p.Instance, "instance", "", "instance type; 'muster estimate instances' lists them")
	c.Flags().StringVar(&p.Price, "price", "", "dollars per node-hour; overrides the price of --instance")
	c.Flags().StringVar(&p.Catalogue, "catalogue", "", catalogueHelp)
}

// writeIfNamed writes the file of an optional flag.
func writeIfNamed(name string, write func(io.Writer) error) error {
	if name == "" {
		return nil
	}
	return writeFile(name, write)
}

func (a *app) estimateInstancesCommand() *cobra.Command {
	var p estimate.Pricing
	c := &cobra.Command{
		Use:   "instances",
		Short: "list instance types with their cores, network and price",
		Args:  arguments(cobra.NoArgs),
		RunE: func(*cobra.Command, []string) error {
			all, err := p.Instances()
			if err != nil {
				return err
			}
			return a.result(all, func(w io.Writer) { estimate.PrintInstances(w, all) })
		},
	}
	c.Flags().StringVar(&p.Catalogue, "catalogue", "", catalogueHelp)
	a.jsonFlag(c)
	return c
}
