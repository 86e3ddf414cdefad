package main

import (
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/render"
)

func (a *app) statusCommand() *cobra.Command {
	var q control.StatusRequest
	var hosts string
	c := &cobra.Command{
		Use:   "status",
		Short: "show the agent's jobs, cache and problems, or those of all nodes",
		Long: `Shows the state of this node's agent and your jobs. Root and agent.admins see all jobs.

With --cluster they get one row per node, with its version, cache, jobs and problems. It lists the current and recent
members of the gossip group, or the nodes given with --hosts.`,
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
			return a.result(s, func(w io.Writer) { render.Cluster(w, s.Nodes) })
		},
	}
	c.Flags().StringVar(&q.Job, "job", "", "only this job")
	c.Flags().BoolVar(&q.Cluster, "cluster", false, "list all nodes")
	c.Flags().StringVar(&hosts, "hosts", "", "list these nodes, such as node[001-016]; implies --cluster")
	a.jsonFlag(c)
	return c
}
