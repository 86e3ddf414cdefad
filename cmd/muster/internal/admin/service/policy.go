package service

import (
	"context"
	"fmt"
	"path"
	"slices"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/internal/sitepolicy"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// AllowImage returns an error unless agent.registries allows the image's registry.
func AllowImage(cfg *config.Config, ref string) error {
	r, err := origin.ParseReference(ref)
	if err != nil {
		return err
	}
	if r.File != "" {
		r.Registry = "file"
	}
	if allowed := cfg.Agent.Registries; len(allowed) > 0 && !Matches(allowed, r.Registry) {
		return fmt.Errorf("image %s: registry %q is not among agent.registries %v; use one of those, or ask an administrator", ref, r.Registry, allowed)
	}
	return nil
}

func (d *Daemon) policyName() string {
	cfg, _ := d.Settings()
	return cfg.Policy.Command
}

// approve asks policy.command.
func (d *Daemon) approve(ctx context.Context, img origin.Image, uid uint32) error {
	q := sitepolicy.About(img, uid)
	return q.Verdict(ctx, q.Ask(ctx, d.policyName()))
}

func (d *Daemon) checkPolicy() error {
	cfg, _ := d.Settings()
	if cfg.Policy.Command == "" {
		return nil
	}
	if err := sitepolicy.Check(cfg.Policy.Command); err != nil {
		return fmt.Errorf("policy.command cannot run, so all images are refused: %v; install it with mode 755, a #! line and LF line ends", err)
	}
	return nil
}

// mayStageOn applies policy.job-nodes-only.
func (d *Daemon) mayStageOn(ctx context.Context, uid uint32, nodes []string) error {
	if cfg, _ := d.Settings(); !cfg.Policy.JobNodesOnly {
		return nil
	}
	own, err := d.o.JobNodes(ctx, uid)
	if err != nil {
		return fmt.Errorf("policy.job-nodes-only is set, and the scheduler did not list your jobs (%w); ask an administrator to stage the image", err)
	}
	others := slices.DeleteFunc(slices.Clone(nodes), func(node string) bool { return own[node] })
	if len(others) > 0 {
		return fmt.Errorf("policy.job-nodes-only is set, and you have no running job on %s; stage the image from within a job", hostlist.Fold(others))
	}
	return nil
}

// IsSeed reports whether a node may contact registries.
func IsSeed(cfg *config.Config, node string) bool {
	return len(cfg.Cluster.Seeds) == 0 || hostlist.Match(cfg.Cluster.Seeds, node)
}

// Matches reports whether name matches any of the glob patterns.
func Matches(patterns []string, name string) bool {
	return slices.ContainsFunc(patterns, func(p string) bool {
		ok, err := path.Match(p, name)
		return ok && err == nil
	})
}
