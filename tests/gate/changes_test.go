package main

import (
	"slices"
	"strings"
	"testing"
)

func TestAffectedPackages(t *testing.T) {
	if testing.Short() {
		t.Skip("lists the module")
	}
	all, err := listPackages(module + "...")
	if err != nil {
		t.Fatal(err)
	}
	for file, want := range map[string]struct{ runs, spares string }{
		"ztoc/inflate/new.s":                 {"ztoc/inflate ztoc agent cmd/muster tests/e2e tests/compat tests/cluster/slurm", "chart jobhooks/hostlist"},
		"ztoc/new_test.go":                   {"ztoc tests/arrows", "agent tests/e2e"},
		"cmd/step/main.go":                   {"tests/cluster/slurm", "agent ztoc"},
		"tests/cluster/slurm/lab.go":         {"tests/cluster/slurm", "tests/e2e agent"},
		"tests/registry/new.go":              {"agent/origin tests/cluster/flux", "chart"},
		"docs/reference/slurm.md":            {"tests/cluster/slurm tests/e2e cmd/muster", "agent ztoc tests/containerd"},
		"README.md":                          {"tests/e2e", "agent ztoc"},
		"go.mod":                             {"chart agent tests/e2e", ""},
		"jobhooks/slurm/spank/muster.c":      {"tests/cluster/slurm", ""},
		"jobhooks/flux/testdata/standin/x.c": {"cmd/muster tests/cluster/flux", ""},
		"removed/package/file.go":            {"chart agent tests/e2e", ""},
	} {
		got := affected(all, []string{file})
		for _, name := range strings.Fields(want.runs) {
			if !slices.Contains(got, name) {
				t.Errorf("%s does not affect %s", file, name)
			}
		}
		for _, name := range strings.Fields(want.spares) {
			if slices.Contains(got, name) {
				t.Errorf("%s affects %s", file, name)
			}
		}
	}
	if got := affected(all, nil); len(got) > 0 {
		t.Errorf("no change affects %q", got)
	}
}
