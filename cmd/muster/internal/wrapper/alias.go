package wrapper

import (
	"context"
	"path/filepath"
	"slices"

	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer/cmdline"
)

// newAlias creates the alias of a mounted image, which is the path that Apptainer shows in APPTAINER_CONTAINER and
// "instance list". The alias is in Apptainer's cache, where all nodes see it. If that cache is unusable, the alias is in
// storeDir, muster's cache on this node.
func newAlias(cache apptainer.Cache, storeDir, name, target string) (string, error) {
	if cache != "" {
		if alias, err := apptainer.NewAlias(cache.Aliases(), name, target); err == nil {
			return alias, nil
		}
	}
	return apptainer.NewAlias(filepath.Join(storeDir, "aliases"), name, target)
}

// resolveAlias replaces the image argument with the image's URI if the argument is an alias of a missing SIF. Apptainer then gets the
// URI even if muster fails later. The returned source has a cache entry only if the entry's record identifies the image; in that case,
// no registry request is needed.
func (c *call) resolveAlias() (s source) {
	target := apptainer.MissingTarget(c.ImageArg())
	switch {
	case isRemote(target):
		s.URI = target
	case filepath.IsAbs(target):
		// A dangling link without a record is not an alias. It is passed on to Apptainer, which reports the missing file.
		s, _, _ = c.recordedSource(apptainer.EntryAt(target))
	}
	if s.URI != "" {
		c.Args[c.Image] = s.URI
	}
	return s
}

// runAliased executes Apptainer on the image that resolveAlias has returned. A command that starts no container cannot
// use a mount, so it gets a SIF.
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

// commandOnAlias describes a command such as "verify" or "sif list" whose argument is the alias of a missing SIF. Like
// "inspect", such a command needs the file. Without such an argument, the error is cmdline.ErrNoImage.
func commandOnAlias(args []string) (cmdline.Command, error) {
	i := slices.IndexFunc(args, func(arg string) bool {
		sif := apptainer.MissingTarget(arg)
		return filepath.IsAbs(sif) && apptainer.EntryAt(sif).HasRecord()
	})
	if i < 0 {
		return cmdline.Command{}, cmdline.ErrNoImage
	}
	return cmdline.Command{Args: args, Verb: "inspect", Image: i}, nil
}
