package main

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/jobspec"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/internal/credhelper"
	"github.com/muster-hpc/muster/internal/outage"
)

// agentClient is a client of this host's agent.
func (a *app) agentClient() (*control.Client, error) {
	return control.Dial(a.cfg.Agent.Socket)
}

func (a *app) stageCommand() *cobra.Command {
	var q control.StageRequest
	var hosts, ready string
	c := &cobra.Command{
		Use:   "stage IMAGE --hosts LIST",
		Short: "pull an image once and mount it on all nodes of a job",
		Long: `Stages IMAGE on the nodes in LIST, which must include this node, and returns when all have reached --ready:

  mounted    the root file system is mounted; missing data is fetched on demand
  warm       the startup working set is cached too
  complete   every layer is cached and verified

IMAGE may also be an artifact, or an image file or a directory on a shared file system.
Staging continues if you interrupt this command. 'muster unstage JOB' stops it. An image that no job needs
and no process uses is unstaged when another needs its space.

LIST is a host list such as node[01-16],login1. If names do not resolve, add addresses: node01=10.0.0.1:7464.`,
		Args: arguments(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			var err error
			if q.Hosts, err = expandHosts(hosts); err != nil {
				return err
			}
			if q.Ready, err = control.ParseReady(ready); err != nil {
				return usage(err)
			}
			q.Image, q.Within, q.Pull = args[0], launch.Current().Job, a.cfg.PullPolicy()
			q.IdleNodes = launch.Environment(os.Environ()).IdleNodes()
			return a.stage(cmd.Context(), q)
		},
	}
	f := c.Flags()
	f.StringVar(&hosts, "hosts", "", "the job's nodes (default: this node)")
	f.StringVar(&ready, "ready", "mounted", "mounted, warm or complete")
	f.StringVar(&q.Job, "job", "", "job name (default: derived from user, image and nodes)")
	f.StringVar(&q.Platform, "platform", "", "image platform, such as linux/arm64 (default: this node's)")
	f.Int64Var(&q.UID, "uid", -1, "user ID to stage for (root and agent.admins only)")
	f.Int64Var(&q.GID, "gid", -1, "group ID to stage for (root and agent.admins only)")
	f.BoolVar(&q.NoMount, "no-mount", false, "fetch the image without mounting it")
	f.DurationVar(&q.Timeout, "timeout", 0, "staging timeout (default: 1h)")
	a.jsonFlag(c)
	return c
}

func (a *app) stage(ctx context.Context, q control.StageRequest) error {
	began := time.Now()
	ref, err := origin.ParseReference(origin.PreferFile(q.Image, ""))
	if err != nil {
		return err
	}
	if ref.IsLocal() { // the agent has another working directory
		q.Image = ref.String()
	}
	// Credentials are looked up here because the daemon never runs a user's credential helper.
	if q.Secret, err = a.userSecret(ctx, ref); err != nil {
		return err
	}
	if ref.File != "" && q.Job != "" {
		a.noteEarlierVersion(ctx, q)
	}
	show := render.NewStageProgress(a.notes(), q.Image)
	q.Waited, q.CredentialHelper = time.Since(began), credhelper.Elapsed()
	report, err := a.control.Stage(ctx, q, show.Observe)
	show.Clear()
	if err != nil {
		return err
	}
	if err := a.result(report, func(w io.Writer) { render.StageReport(w, report, a.quiet) }); err != nil {
		return err
	}
	if slices.ContainsFunc(report.Hosts, func(h control.HostState) bool { return h.Offline }) {
		slog.Warn(outage.Warning, "image", q.Image)
	}
	for _, h := range report.Hosts {
		if h.Fallback != "" {
			slog.Warn(h.Fallback, "image", q.Image)
		}
		if h.Phase == control.PhaseFailed {
			return control.Errorf(max(h.Code, 1), "%d of %d nodes failed, first %s: %s",
				report.Failed, len(report.Hosts), h.Host, strings.TrimPrefix(h.Error, "node "+h.Host+": "))
		}
	}
	return nil
}

// noteEarlierVersion tells the user if a job has a file or directory already, because it then keeps that version.
func (a *app) noteEarlierVersion(ctx context.Context, q control.StageRequest) {
	status, _ := a.control.Status(ctx, control.StatusRequest{Job: q.Job}) // staging reports errors
	if !a.quiet && slices.ContainsFunc(status.Jobs, func(j control.JobStatus) bool { return j.Image == q.Image && j.Digest != "" }) {
		fmt.Fprintf(a.err, "muster: job %s keeps %s as it was first staged; for later changes, use another name or 'muster unstage %[1]s'\n",
			q.Job, q.Image)
	}
}

// userSecret returns the calling user's credentials for an image.
func (a *app) userSecret(ctx context.Context, ref origin.Reference) (map[string]string, error) {
	return registries.Secret(ctx, &a.cfg, ref, origin.Docker())
}

func (a *app) unstageCommand() *cobra.Command {
	var hosts string
	var here bool
	c := &cobra.Command{
		Use:   "unstage JOB",
		Short: "stop staging and unmount a job's images; cached data is kept",
		Args:  arguments(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			list, err := expandHosts(hosts)
			if err != nil {
				return err
			}
			r, err := a.control.Unstage(cmd.Context(), control.UnstageRequest{Job: args[0], Hosts: list, Here: here, Within: launch.Current().Job})
			if err != nil {
				return a.withoutHint(err)
			}
			err = a.result(r, func(io.Writer) {
				if i := slices.IndexFunc(r.Hosts, func(h control.UnstagedHost) bool { return h.Kept }); i >= 0 && !a.quiet {
					fmt.Fprintf(a.err, "muster: %s stays staged, because another running job on %s has staged it too\n", args[0], r.Hosts[i].Host)
				}
				for _, h := range r.Hosts {
					if h.Busy && !a.quiet {
						fmt.Fprintf(a.err, "muster: the mount on %s was busy and has been detached; open files work a little longer\n", h.Host)
					}
				}
			})
			for _, h := range r.Hosts {
				if h.Error != "" {
					return fmt.Errorf("job %s: node %s: %s", args[0], h.Host, h.Error)
				}
			}
			return err
		},
	}
	c.Flags().StringVar(&hosts, "hosts", "", "additional nodes to unstage on")
	c.Flags().BoolVar(&here, "here", false, "only on this node")
	a.jsonFlag(c)
	return c
}

func (a *app) prestageCommand() *cobra.Command {
	var wait bool
	c := &cobra.Command{
		Use:   "prestage [IMAGE|JOBFILE…]",
		Short: "fetch images into this node's cache ahead of jobs, preferring peers",
		Long: `Fetches images into this node's cache; by default, those in the 'prestage' setting. A boot script can use --wait
to keep the node out of service until they are complete. A job file, as for 'muster estimate', stands for its images.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			args, err := jobspec.Expand(args, a.warn)
			if err != nil {
				return err
			}
			q := control.PrestageRequest{Images: args, Wait: wait, Secret: map[string]map[string]string{}}
			known := args
			if len(known) == 0 {
				known = a.cfg.Prestage
			}
			for i, image := range known {
				if len(args) > 0 {
					image = origin.PreferFile(image, "")
				}
				ref, err := origin.ParseReference(image)
				if err != nil {
					return err
				}
				if ref.IsLocal() {
					known[i] = ref.String()
				}
				if q.Secret[image], err = a.userSecret(cmd.Context(), ref); err != nil {
					return err
				}
			}
			last := map[string]control.PrestageEvent{}
			show := render.NewStageProgress(a.notes(), "prestage")
			err = a.control.Prestage(cmd.Context(), q, func(e control.PrestageEvent) {
				last[e.Image] = e
				e.State.Host = e.Image
				show.Observe(control.StageEvent{Hosts: []control.HostState{e.State}})
			})
			show.Clear()
			if err != nil {
				return err
			}
			list := slices.AppendSeq([]control.PrestageEvent{}, maps.Values(last))
			slices.SortFunc(list, func(x, y control.PrestageEvent) int { return strings.Compare(x.Image, y.Image) })
			return a.result(list, func(w io.Writer) {
				for _, e := range list {
					fmt.Fprintf(w, "%s: %s, %s of %s here\n", e.Image, e.State.Phase, render.Bytes(e.State.Present), render.Bytes(e.State.Total))
				}
			})
		},
	}
	c.Flags().BoolVar(&wait, "wait", false, "wait until all images are complete")
	a.jsonFlag(c)
	return c
}
