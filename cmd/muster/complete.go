package main

import (
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/estimate"
	"github.com/muster-hpc/muster/lazyfs/mountd"
)

// completeValues adds the shell completion of flags' values and of arguments to c and its subcommands.
func (a *app) completeValues(c *cobra.Command) {
	for name, values := range flagValues {
		if c.Flags().Lookup(name) != nil {
			_ = c.RegisterFlagCompletionFunc(name, values) // fails only for a missing flag
		}
	}
	switch c.CommandPath() {
	case "muster umount", "muster upgrade-mounts":
		c.ValidArgsFunction = completeMounts
	case "muster cache rm", "muster cache pin", "muster cache unpin", "muster prestage", "muster similarity":
		c.ValidArgsFunction = a.completeImages
	case "muster run", "muster exec", "muster mount", "muster pull", "muster stage", "muster preflight", "muster plan",
		"muster index create", "muster index push", "muster index list":
		c.ValidArgsFunction = firstArgument(a.completeImages)
	}
	for _, sub := range c.Commands() {
		a.completeValues(sub)
	}
}

var flagValues = map[string]cobra.CompletionFunc{
	"pull":     oneOf("always", "missing", "never"),
	"ready":    oneOf("mounted", "warm", "complete"),
	"dialect":  oneOf("docker", "apptainer"),
	"by":       oneOf("run", "image", "cluster"),
	"platform": oneOf("linux/amd64", "linux/arm64"),
	"instance": completeInstances,
}

func oneOf(values ...string) cobra.CompletionFunc {
	return cobra.FixedCompletions(values, cobra.ShellCompDirectiveNoFileComp)
}

func firstArgument(complete cobra.CompletionFunc) cobra.CompletionFunc {
	return func(c *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
		if len(args) > 0 {
			return nil, cobra.ShellCompDirectiveDefault
		}
		return complete(c, args, prefix)
	}
}

// matching returns the values that have a prefix. If there are none, the shell completes file names.
func matching(values []string, prefix string) ([]string, cobra.ShellCompDirective) {
	values = slices.DeleteFunc(values, func(v string) bool { return !strings.HasPrefix(v, prefix) || !plainWord.MatchString(v) })
	slices.Sort(values)
	return slices.Compact(values), cobra.ShellCompDirectiveDefault
}

// plainWord matches what no shell expands. Other users choose the names of mounts and of an agent's images.
var plainWord = regexp.MustCompile(`^[\pL\w/.:@+=,-]+$`)

func completeInstances(c *cobra.Command, _ []string, prefix string) ([]string, cobra.ShellCompDirective) {
	catalogue, _ := c.Flags().GetString("catalogue")
	all, _ := estimate.Pricing{Catalogue: catalogue}.Instances()
	var names []string
	for _, i := range all {
		names = append(names, i.Name)
	}
	return matching(names, prefix)
}

func completeMounts(_ *cobra.Command, _ []string, prefix string) ([]string, cobra.ShellCompDirective) {
	return matching(mountd.Mounts(), prefix)
}

func (a *app) completeImages(c *cobra.Command, _ []string, prefix string) ([]string, cobra.ShellCompDirective) {
	names, _ := a.cachedImages(c) // a completion cannot report errors
	return matching(names, prefix)
}

// cachedImages returns the names of the cached images, without creating a cache.
func (a *app) cachedImages(c *cobra.Command) ([]string, error) {
	if err := a.configure(c); err != nil { // with the flags that are being completed
		return nil, err
	}
	dir, err := a.cfg.StoreDir()
	if err == nil {
		_, err = os.Stat(dir)
	}
	if err != nil {
		return nil, err
	}
	st, err := a.cfg.OpenStore()
	if err != nil {
		return nil, err
	}
	defer st.Close()
	images, err := st.Images()
	var names []string
	for _, im := range images {
		names = append(names, strings.TrimPrefix(im.Reference, "docker.io/library/"))
	}
	return names, err
}
