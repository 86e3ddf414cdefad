package main

import (
	"math"
	"os"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/cmd/muster/internal/tools/demo"
)

func (a *app) demoCommand() *cobra.Command {
	o := demo.Options{Out: a.out, Err: a.err}
	link := units.Megabits(1000)
	c := &cobra.Command{
		Use:   "demo [LAYOUT]",
		Short: "compare muster with a plain pull, using a local registry and cluster",
		Long: `Starts a registry on loopback and times a program from an image in five ways: after a plain pull and unpack, with
muster for the first time, with muster again, on a new node with an index, and on a cluster of four agents.

By default the image is generated from this executable and synthetic data. The demo needs FUSE, tar, gzip and about
1.5 GB in $TMPDIR, but no network. It ignores this node's configuration and agent, and removes what it creates.

To use a real image, run it as root with LAYOUT, an OCI layout that contains Python and numpy. 'make demo' does so.`,
		Args:             arguments(cobra.MaximumNArgs(1)),
		PersistentPreRun: func(*cobra.Command, []string) {}, // overrides loading the configuration
		RunE: func(cmd *cobra.Command, args []string) error {
			if o.Link = int64(math.Ceil(float64(link))); o.Link > 1e6 {
				return usagef("--link must be between 0 and 1000000 Mbit/s")
			}
			if len(args) > 0 {
				if os.Geteuid() != 0 {
					return unsupported("a demo with LAYOUT uses chroot: run it as root, or omit LAYOUT")
				}
				o.Layout = args[0]
			}
			return demo.Run(cmd.Context(), o)
		},
	}
	c.Flags().Var(&link, "link", "bandwidth of the registry; a bare number is Mbit/s; 0: unlimited")
	c.AddCommand(&cobra.Command{
		Use:    "workload ROOT",
		Short:  "the program of the sample image",
		Hidden: true,
		Args:   arguments(cobra.ExactArgs(1)),
		RunE:   func(_ *cobra.Command, args []string) error { return demo.Workload(a.out, args[0]) },
	})
	return c
}
