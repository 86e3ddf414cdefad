package wrapper

import (
	"context"
	"path/filepath"

	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
)

// newAlias returns the path of a mount that the real program hands on, as in APPTAINER_CONTAINER and "instance list". It is
// in the real program's cache, where all nodes see it. If that is unusable, it is in muster's cache on this node.
func newAlias(cache apptainer.Cache, storeDir, name, target string) (string, error) {
	if cache != "" {
		if alias, err := apptainer.NewAlias(cache.Aliases(), name, target); err == nil {
			return alias, nil
		}
	}
	return apptainer.NewAlias(filepath.Join(storeDir, "aliases"), name, target)
}

// resolveAlias replaces an image argument that is the alias of a missing SIF by the image's URI. The real program then
// gets that URI if muster fails. The result has an entry if the image is known without asking a registry.
func (c *call) resolveAlias() (s source) {
	target := apptainer.MissingTarget(c.ImageArg())
	switch {
	case isRemote(target):
		s.URI = target
	case filepath.IsAbs(target):
		s, _, _ = c.recordedSource(apptainer.EntryAt(target)) // any other dangling link is the real program's to report
	}
	if s.URI != "" {
		c.Args[c.Image] = s.URI
	}
	return s
}

// runAliased executes the real program on the image of resolveAlias. Commands that start no container need the SIF.
func (c *call) runAliased(ctx context.Context, s source) error {
	if err := c.configure(ctx); err != nil {
		return err
	}
	s.Limits = c.site.Limits
	if c.Starts() {
		return c.startFrom(ctx, s)
	}
	file, err := c.cachedSIF(ctx, s)
	if err != nil {
		return err
	}
	return c.execReal(c.WithImage(file))
}
