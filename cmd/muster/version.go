package main

import (
	_ "embed"
	"encoding/json"
	"io"
	"runtime/debug"
	"strings"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/doctor"
)

//go:embed VERSION
var release string

// version is set by the Makefile, which adds the commit to the release. After 'go install' it is the module's version, if
// that comes from a tag.
var version string

func init() {
	if version != "" {
		return
	}
	version = strings.TrimSpace(release)
	if info, ok := debug.ReadBuildInfo(); ok && strings.HasPrefix(info.Main.Version, "v") && !strings.HasPrefix(info.Main.Version, "v0.0.0-") {
		version = info.Main.Version
	}
}

func (a *app) versionCommand() *cobra.Command {
	c := &cobra.Command{
		Use:   "version",
		Short: "print muster's version and what this node supports",
		Args:  arguments(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if nothing, _ := cmd.Flags().GetBool("nothing"); nothing {
				return nil
			}
			f := doctor.Probe(cmd.Context(), version)
			return a.result(f, f.Print)
		},
	}
	c.Flags().Bool("nothing", false, "")
	c.Flags().Lookup("nothing").Hidden = true
	a.jsonFlag(c)
	return c
}

// jsonFlag gives c --json.
func (a *app) jsonFlag(c *cobra.Command) {
	c.Flags().BoolVar(&a.json, "json", false, "print the result as JSON")
}

// result prints v as JSON where that was asked for, else in the way for people.
func (a *app) result(v any, print func(io.Writer)) error {
	if !a.json {
		print(plainWriter{a.out})
		return nil
	}
	e := json.NewEncoder(a.out)
	e.SetIndent("", "  ")
	return e.Encode(v)
}
