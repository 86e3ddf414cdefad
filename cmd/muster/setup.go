package main

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/setup"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
)

func (a *app) setupCommand() *cobra.Command {
	c := &cobra.Command{Use: "setup", Short: "set up a Slurm or Flux cluster: certificates, agent, plug-in and hooks"}
	c.AddCommand(
		a.setupRole(setup.Options{IsController: true}, &cobra.Command{
			Use: "controller", Short: "set up the scheduler's controller", Args: arguments(cobra.NoArgs),
			Long: `Creates the cluster's CA in /var/lib/muster-ca and starts the certificate issuer. Then does what 'muster setup node'
does, and has the scheduler reload its configuration. Run it as root on the Slurm controller or on Flux's rank 0.
It can be repeated. 'muster install slurm --undo' or 'muster install flux --undo' removes the hooks.`,
		}),
		a.setupRole(setup.Options{}, &cobra.Command{
			Use: "node [CONTROLLER]", Short: "set up a compute or login node", Args: arguments(cobra.MaximumNArgs(1)),
			Long: `Installs the scheduler's plug-in and hooks, adds the controller to /etc/muster/agent.yaml, gets a certificate with
MUNGE or Slurm's key, and starts the agent. The controller's name comes from the scheduler's configuration by default. Run it as root.

For diskless nodes, run it once inside the node image with --no-start. Each node then enrolls when it boots.`,
		}),
	)
	return c
}

func (a *app) setupRole(o setup.Options, c *cobra.Command) *cobra.Command {
	complete := a.slurmFlags(c, &o.Install)
	c.Flags().StringVar(&o.Scheduler, "scheduler", "", "slurm or flux (default: detected)")
	seeds := c.Flags().String("seeds", "", "the nodes that can reach registries, if not all can; the same on every node")
	c.Flags().BoolVar(&o.NoStart, "no-start", false, "only write files and enable the units, for a node image")
	a.changesFiles(c, func(ctx context.Context, change *install.Change) error {
		if o.Scheduler != "" && o.Scheduler != "slurm" && o.Scheduler != "flux" {
			return usagef("--scheduler is %q: it must be slurm or flux", o.Scheduler)
		}
		if a.configFile != "" && a.configFile != DefaultConfigFile {
			return usagef("the systemd units read %s: setup cannot use another --config", DefaultConfigFile)
		}
		if err := complete(); err != nil {
			return err
		}
		var err error
		if o.Seeds, err = config.ParseSeeds(*seeds); err != nil {
			return usagef("--seeds: %v", err)
		}
		o.Config, o.Controller = &a.cfg, c.Flags().Arg(0)
		return o.Run(ctx, change)
	})
	return c
}
