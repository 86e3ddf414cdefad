package main

import (
	"context"
	"errors"
	"os"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

func (a *app) installCommand() *cobra.Command {
	c := &cobra.Command{Use: "install", Short: "add muster to a scheduler or container runtime, or remove it"}
	refresh := &cobra.Command{
		Use:   "refresh",
		Short: "rebuild this node's plug-ins and hooks after an upgrade",
		Long: `Rebuilds the plug-ins and rewrites the hooks under /usr/lib/muster, with the options they were installed with.
Run it after upgrading Slurm or Flux; muster's packages run it when they are upgraded. It does not edit the
scheduler's cluster-wide configuration.`,
		Args: arguments(cobra.NoArgs),
	}
	a.changesFiles(refresh, install.Refresh)
	c.AddCommand(a.installSlurm(), a.installFlux(), refresh, a.installContainerd(), a.installPodman(), a.installDocker(),
		a.installAppArmor())
	return c
}

// changesFiles makes cmd run apply and print the changes, including those made before an error.
func (a *app) changesFiles(cmd *cobra.Command, apply func(context.Context, *install.Change) error) *install.Change {
	change := &install.Change{Files: []install.File{}, Notes: []string{}}
	cmd.Flags().BoolVar(&change.DryRun, "dry-run", false, "show the changes without making them")
	a.jsonFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		change.Undo = change.Undo || change.Purge
		err := apply(cmd.Context(), change)
		if err != nil && len(change.Files)+len(change.Notes) == 0 {
			return err
		}
		if change.DryRun {
			change.Note("this was a dry run: nothing has changed")
		}
		return errors.Join(err, a.result(change, change.Print))
	}
	return change
}

// installsScheduler is changesFiles for a scheduler, which applies a change when the administrator runs reload.
func (a *app) installsScheduler(cmd *cobra.Command, reload string, apply func(context.Context, *install.Change) error) {
	change := a.changesFiles(cmd, func(ctx context.Context, c *install.Change) error {
		if err := apply(ctx, c); err != nil || c.Purge {
			return err
		}
		c.Note("do the same on every node, then: %s", reload)
		if c.Undo {
			c.Note("the hooks stay, because the scheduler runs them until it reloads: delete them afterwards with --purge")
		}
		return nil
	})
	cmd.Flags().BoolVar(&change.Undo, "undo", false, "remove muster from the scheduler's configuration")
	cmd.Flags().BoolVar(&change.Purge, "purge", false, "after --undo and a reload: delete the hooks and the plug-in")
}

func (a *app) installAppArmor() *cobra.Command {
	c := &cobra.Command{
		Use:   "apparmor",
		Short: "let muster create user namespaces where AppArmor restricts them",
		Long: `Writes and loads /etc/apparmor.d/muster, which Ubuntu 24.04 and later need for ordinary users' containers. The
packages and 'muster setup' do this on nodes that have the restriction. Run it again if muster moves to another path.`,
		Args: arguments(cobra.NoArgs),
	}
	change := a.changesFiles(c, func(ctx context.Context, change *install.Change) error {
		muster, err := os.Executable()
		if err != nil {
			return err
		}
		return install.AppArmor{Muster: muster, Hooks: install.SlurmHooks}.Apply(ctx, change)
	})
	c.Flags().BoolVar(&change.Undo, "undo", false, "unload and remove the profile")
	return c
}

func buildFlags(cmd *cobra.Command, b *install.Build) {
	cmd.Flags().StringVar(&b.Prefix, "prefix", "", "the scheduler's installation prefix (default: detected)")
	cmd.Flags().StringVar(&b.From, "from", "", "directory with a prebuilt plug-in and helpers (default: compile them)")
}

// slurmFlags adds the flags that 'install slurm' and 'setup' share. The function completes s once they are parsed.
func (a *app) slurmFlags(cmd *cobra.Command, s *install.Slurm) (complete func() error) {
	s.Site.Hooks, s.Site.Plugin, s.Enroot = install.SlurmHooks, install.SlurmPlugin, slurm.EnrootMounts
	buildFlags(cmd, &s.Build)
	f := cmd.Flags()
	f.StringVar(&s.Conf, "conf", "", "the scheduler's configuration directory (default: detected)")
	f.BoolVar(&s.Configless, "configless", false, "this node gets slurm.conf from the controller")
	f.BoolVar(&s.NodesReady, "nodes-ready", false, "confirm that muster is installed on all Slurm nodes")
	pyxis := f.Bool("pyxis", false, "also accept pyxis's --container-* options; stays set until --pyxis=false")
	return func() (err error) {
		if f.Changed("pyxis") {
			s.Pyxis = pyxis
		}
		s.Site.Config, s.Site.Jobs, s.Site.Socket = a.configFile, a.cfg.Hooks.Jobs, hook.Socket(a.cfg.Agent.Socket)
		s.Site.Muster, err = os.Executable()
		return err
	}
}

func (a *app) installSlurm() *cobra.Command {
	c := &cobra.Command{
		Use:   "slurm",
		Short: "install the Slurm plug-in and hooks",
		Long: `Builds the plug-in against this node's Slurm (CC and CFLAGS apply), installs it with the hooks, and adds a marked
block to slurm.conf and plugstack.conf, keeping a backup of each. The site's own settings stay as they are.

Run it on the controller, the login nodes and the compute nodes, then run 'scontrol reconfigure'. 'muster setup' does
this and also starts the agents. 'muster doctor' checks the result.`,
		Args: arguments(cobra.NoArgs),
	}
	var s install.Slurm
	complete := a.slurmFlags(c, &s)
	c.Flags().StringVar(&s.Site.Hooks, "hooks", s.Site.Hooks, "directory for the hooks; any other than the default must be on all nodes before you reconfigure")
	c.Flags().StringVar(&s.Site.Plugin, "plugin", s.Site.Plugin, "path for the plug-in, the same on all nodes")
	c.Flags().StringVar(&s.Enroot, "enroot", s.Enroot, "enroot mounts file for pyxis; written only if its directory exists")
	a.installsScheduler(c, "scontrol reconfigure (before Slurm 23.11, also restart slurmctld)", func(ctx context.Context, change *install.Change) error {
		if err := complete(); err != nil {
			return err
		}
		return s.Apply(ctx, change)
	})
	return c
}

func (a *app) installFlux() *cobra.Command {
	c := &cobra.Command{
		Use:   "flux",
		Short: "install the Flux shell plug-in and hooks",
		Long: `Builds the shell plug-in against this node's Flux (CC and CFLAGS apply), installs it with the hooks, and adds a file
to the configuration of the system instance, and of the IMP if there is one. The site's own tables stay as they are.

Run it on every node. Then, on rank 0, run 'flux config reload', and 'flux jobtap load perilog.so' unless it is loaded.
'muster setup' does this and also starts the agents. 'muster doctor' checks the result.`,
		Args: arguments(cobra.NoArgs),
	}
	var f install.Flux
	buildFlags(c, &f.Build)
	c.Flags().StringVar(&f.Site.Flux, "conf", "", "Flux's configuration directory (default: detected)")
	c.Flags().StringVar(&f.Site.Hooks, "hooks", install.FluxHooks, "directory for the hooks, the same on all nodes")
	c.Flags().StringVar(&f.Site.Plugin, "plugin", install.FluxPlugin, "path for the shell plug-in")
	a.installsScheduler(c, "flux config reload (on rank 0)", func(ctx context.Context, change *install.Change) (err error) {
		f.Site.Config, f.Site.Jobs = a.configFile, a.cfg.Hooks.Jobs
		if f.Site.Muster, err = os.Executable(); err != nil {
			return err
		}
		if err = f.Apply(ctx, change); err == nil && !change.Undo {
			change.Note("unless 'flux jobtap list' shows it: flux jobtap load perilog.so")
		}
		return err
	})
	return c
}
