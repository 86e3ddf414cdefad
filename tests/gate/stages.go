package main

import (
	"fmt"
	"slices"
	"strings"
)

// A stage is a part of the full tier that can run alone.
type stage struct {
	name string
	// dirs have its packages. A package belongs to the stage with the longest matching directory.
	dirs []string
	// waits is set if its tests spend most of their time waiting for timers or shaped links.
	waits bool
	// wholeProgram is set if its tests build and run muster, and so depend on code that they do not import.
	wholeProgram bool
}

// stages are started in this order, so those with the longest packages come first.
var stages = []stage{
	{name: "slurm", dirs: []string{"tests/cluster/slurm"}, waits: true, wholeProgram: true},
	{name: "cluster", dirs: []string{"tests/cluster", "tests/kubernetes", "tests/kernels"}, waits: true, wholeProgram: true},
	{name: "promises", dirs: []string{"tests/cluster/routes"}, waits: true, wholeProgram: true},
	{name: "containerd", dirs: []string{"tests/containerd"}, waits: true, wholeProgram: true},
	{name: "flux", dirs: []string{"tests/cluster/flux"}, waits: true, wholeProgram: true},
	{name: "e2e", dirs: []string{"tests/e2e"}, wholeProgram: true},
	{name: "agent", dirs: []string{"agent", "peer"}},
	{name: "soak", dirs: []string{"tests/cluster/soak"}, wholeProgram: true},
	{name: "cli", dirs: []string{"cmd"}},
	{name: "compat", dirs: []string{"tests/compat", "tests/arrows"}, wholeProgram: true},
	{name: "unit", dirs: []string{""}},
}

func stageNames() (names []string) {
	for _, s := range stages {
		names = append(names, s.name)
	}
	return names
}

// stageOf returns the stage of a package, which is named relative to the module.
func stageOf(name string) (found stage) {
	longest := -1
	for _, s := range stages {
		for _, dir := range s.dirs {
			if len(dir) > longest && (dir == "" || strings.HasPrefix(name+"/", dir+"/")) {
				found, longest = s, len(dir)
			}
		}
	}
	return found
}

// inStages returns the packages of the stages in list, whose names are separated by commas or spaces.
func inStages(packages []goPackage, list string) ([]goPackage, error) {
	names := strings.Fields(strings.ReplaceAll(list, ",", " "))
	for _, name := range names {
		if !slices.Contains(stageNames(), name) {
			return nil, fmt.Errorf("unknown stage %q: the stages are %s", name, strings.Join(stageNames(), ", "))
		}
	}
	return slices.DeleteFunc(slices.Clone(packages), func(p goPackage) bool { return !slices.Contains(names, stageOf(p.name()).name) }), nil
}

// fullTier returns one job for each package. It runs the tests that match pattern, except those that passed lists for the package.
func fullTier(packages []goPackage, pattern string, passed map[string][]string) (jobs []job) {
	for _, s := range stages {
		for _, p := range packages {
			if stageOf(p.name()).name != s.name {
				continue
			}
			j := job{pkg: p, stage: s}
			if pattern != "" {
				j.args = append(j.args, "-test.run="+pattern)
			}
			if tests := passed[p.name()]; len(tests) > 0 {
				j.args = append(j.args, "-test.skip=^("+strings.Join(tests, "|")+")$")
			}
			jobs = append(jobs, j)
		}
	}
	return jobs
}
