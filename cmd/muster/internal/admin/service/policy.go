package service

import (
	"fmt"
	"path"
	"slices"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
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
		return fmt.Errorf("image %s: registry %q is not among agent.registries %v", ref, r.Registry, allowed)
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
