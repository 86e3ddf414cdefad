package main

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/enroll"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/service"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/setup"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/topology"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/prolog"
	"github.com/muster-hpc/muster/internal/errtext"
	"github.com/muster-hpc/muster/peer"
)

func (a *app) agentCommand() *cobra.Command {
	c := &cobra.Command{
		Use:   "agent",
		Short: "run the node daemon that stages images and shares them with peers",
		Long: `Runs the daemon in the foreground, normally under systemd. 'muster agent init' creates the certificates that
agents authenticate each other with.

SIGTERM drains the agent: it refuses new staging requests and waits up to agent.drain for those in progress. Mounts
stay up, and the next agent adopts them.

SIGHUP reloads certificates, gossip keys and the settings below. Other changes need a restart, and are reported.

  ` + strings.Join(service.Reloadable, "\n  "),
		Args: arguments(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error { return a.agent(cmd) },
	}
	c.AddCommand(a.agentInit(), a.agentToken(), a.agentIssue(), a.agentJoin(), a.agentRevoke())
	return c
}

func (a *app) agent(cmd *cobra.Command) (err error) {
	signals := make(chan os.Signal, 4)
	a.handOver(signals)
	o := service.Options{
		Config: a.cfg, File: a.configFile, Publish: true, Version: version, ExitCode: exitCode, Level: &a.level,
		Load:  func() (Config, error) { return load(a.configFile, cmd.Flags()) },
		Audit: slog.New(slog.NewJSONHandler(a.err, nil)),
		Nodes: install.SlurmNodes(), JobNodes: install.JobNodes, JobRuns: new(install.Queue).JobRuns, HasHooks: install.HasHooks,
	}
	if o.Identity, err = peer.LoadIdentity(a.cfg.Cluster.Keys); err != nil {
		if _, remedy := errtext.Split(err.Error()); remedy == "" {
			err = fmt.Errorf("%w; run 'muster agent init' or 'muster agent join'", err)
		}
		return fmt.Errorf("cannot load this node's keys: %w", err)
	}
	if o.Group, err = topology.Groups(a.cfg.Cluster.Groups, install.SlurmConf); err != nil {
		return usagef("cluster.groups: %w", err)
	}
	if o.Store, err = a.cfg.OpenStore(); err != nil {
		return err
	}
	defer o.Store.Close()
	if o.MountLog, err = mountLog(o.Store.Dir()); err != nil {
		return err
	}
	defer o.MountLog.Close()
	o.OwnerCredentials = job.Lookup{CertsDir: a.cfg.Origin.CertsDir}.OwnerCredentials
	removeContainers := job.DiscardContainersOfEarlierBoots(a.hookCall())
	go removeContainers()
	d, err := service.New(o)
	if err != nil {
		return err
	}
	// This context outlasts SIGTERM, so that hooks can wait for their images while the agent drains.
	ctx, stop := context.WithCancel(cmd.Context())
	defer stop()
	if a.cfg.Cluster.Issuer != "" {
		go enroll.KeepRenewed(ctx, a.cfg.Cluster.Issuer, a.cfg.Cluster.Keys, o.Identity, setup.SiteRealm, d.ReloadKeys)
		go enroll.FollowRevoked(ctx, a.cfg.Cluster.Issuer, a.cfg.Cluster.Keys, o.Identity.Reload)
	}
	hooks := prolog.Server{Call: *a.hookCall(), Settings: d.Settings}
	go hooks.Serve(ctx)
	return d.Run(ctx, signals)
}

func (a *app) agentInit() *cobra.Command {
	var hosts string
	var life time.Duration
	c := &cobra.Command{
		Use:   "init DIR",
		Short: "create a cluster CA, node certificates and a sample configuration",
		Long: `Run this on an administrative node. It creates in DIR:

  ca/              the cluster CA; never copy it to a compute node
  hosts/NAME/      the keys of node NAME; copy them to cluster.keys (/etc/muster/keys) on that node
  agent.yaml       a commented configuration for /etc/muster/agent.yaml on all nodes

Run it again to add nodes or to renew their certificates. An existing CA and agent.yaml are kept.`,
		Args: arguments(cobra.ExactArgs(1)),
		RunE: func(_ *cobra.Command, args []string) error {
			names, err := expandHosts(hosts)
			if err != nil {
				return err
			}
			if len(names) == 0 {
				name, err := os.Hostname()
				if err != nil {
					return err
				}
				short, _, _ := strings.Cut(name, ".")
				names = []string{short}
			}
			if life <= 0 {
				return usagef("--life must be positive")
			}
			files, err := service.InitCluster(args[0], names, life)
			if err != nil {
				return err
			}
			return a.result(files, func(w io.Writer) {
				fmt.Fprintf(w, "CA: %s (keep it off compute nodes)\n", files.CA)
				fmt.Fprintf(w, "hosts: %d (copy each directory to %s on its node)\n", len(files.Hosts), a.cfg.Cluster.Keys)
				fmt.Fprintf(w, "configuration: %s\n", files.Config)
			})
		},
	}
	c.Flags().StringVar(&hosts, "hosts", "", "the scheduler's node names, such as node[001-016] (default: this node)")
	c.Flags().DurationVar(&life, "life", 365*24*time.Hour, "certificate lifetime")
	a.jsonFlag(c)
	return c
}
