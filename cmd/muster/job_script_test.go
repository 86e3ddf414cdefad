package main

import (
	"slices"
	"testing"

	"github.com/spf13/pflag"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/jobspec"
)

// Package jobspec has its own list of the flags that take no value, in musterSwitches.
func TestJobScriptsMayUseEveryFlag(t *testing.T) {
	for _, verb := range []string{"run", "mount", "pull"} {
		readsEveryFlagOf(t, verb)
	}
}

func readsEveryFlagOf(t *testing.T, verb string) {
	root, file := new(app).command(), t.TempDir()+"/job.sh"
	run, _, err := root.Find([]string{verb})
	if err != nil {
		t.Fatal(err)
	}
	run.Flags().AddFlagSet(root.PersistentFlags())
	run.Flags().VisitAll(func(f *pflag.Flag) {
		for _, flag := range []string{"--" + f.Name, "-" + f.Shorthand} {
			if flag == "-" {
				continue
			}
			if f.NoOptDefVal == "" {
				flag += " value"
			}
			write(t, file, "#!/bin/sh\nmuster "+verb+" "+flag+" localhost/app command")
			refs, err := jobspec.Expand([]string{file}, func(string) {})
			if err != nil || !slices.Equal(refs, []string{"localhost/app"}) {
				t.Errorf("with %s %s, the images are %q: %v", verb, flag, refs, err)
			}
		}
	})
}
