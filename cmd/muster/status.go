package main

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

func (a *app) statusCommand() *cobra.Command {
	var q control.StatusRequest
	var hosts string
	c := &cobra.Command{
		Use:   "status",
		Short: "show the agent's jobs, cache and problems, or those of all nodes",
		Long: `Shows the state of this node's agent and your jobs. Root and agent.admins see all jobs.

With --cluster they get one row per node, with its version, cache, jobs and problems. It lists the current and recent
members of the gossip group, or the nodes given with --hosts. The exit code is 1 if one of them is unreachable or cannot
stage images, except with --json, whose reader checks each node's state and fault. A node that Slurm has powered
down is listed as off, which is no failure.`,
		Args: arguments(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			nodes, err := expandHosts(hosts)
			if err != nil {
				return err
			}
			q.Nodes, q.Cluster = strings.Join(nodes, " "), q.Cluster || len(nodes) > 0
			if q.Cluster && q.Job != "" {
				return usagef("--job cannot be combined with --cluster or --hosts; 'muster report' shows a job's nodes")
			}
			var on, off []string
			if q.Cluster {
				on, off = a.powerStates(cmd.Context())
			}
			q.Expected = strings.Join(on, " ")
			s, err := a.control.Status(cmd.Context(), q)
			if err != nil {
				return err
			}
			if !q.Cluster {
				return a.result(s, func(w io.Writer) { render.Status(w, s) })
			}
			if len(s.Nodes) == 0 {
				return unsupported("the running agent (%s) is too old for --cluster; restart it", s.Version)
			}
			for i, n := range s.Nodes {
				isLeaving := n.State == control.NodeUnreachable || n.State == control.NodeDraining
				if isLeaving && slices.Contains(off, n.Host) {
					s.Nodes[i].State, s.Nodes[i].Problems, s.Nodes[i].Fault = control.NodeOff, nil, nil
				}
			}
			if err := a.result(s, func(w io.Writer) { render.Cluster(w, s.Nodes) }); err != nil || a.json {
				return err
			}
			return brokenNodes(s.Nodes)
		},
	}
	c.Flags().StringVar(&q.Job, "job", "", "only this job")
	c.Flags().BoolVar(&q.Cluster, "cluster", false, "list all nodes")
	c.Flags().StringVar(&hosts, "hosts", "", "list these nodes, such as node[001-016]; implies --cluster")
	a.jsonFlag(c)
	return c
}

func (a *app) powerStates(ctx context.Context) (on, off []string) {
	on, off, err := install.PowerStates(ctx)
	if err != nil {
		a.warn("cannot tell which nodes are powered down: " + err.Error())
	}
	return on, off
}

// brokenNodes returns an error that names the nodes on which a job could not get its image.
func brokenNodes(nodes []control.NodeStatus) error {
	var names []string
	for _, n := range nodes {
		if n.State == control.NodeUnreachable || n.State == control.NodeDraining || n.Fault != nil {
			names = append(names, n.Host)
		}
	}
	if len(names) == 0 {
		return nil
	}
	return fmt.Errorf("%d of %d nodes cannot stage images: %s; run 'muster doctor' there", len(names), len(nodes), hostlist.Fold(names))
}
