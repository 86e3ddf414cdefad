package main

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"go.yaml.in/yaml/v3"
)

func packagesNamed(names ...string) (packages []goPackage) {
	for _, name := range names {
		packages = append(packages, goPackage{ImportPath: module + name})
	}
	return packages
}

func TestEveryPackageRunsInOneStage(t *testing.T) {
	want := map[string]string{
		"agent": "agent", "agent/store": "agent", "agents": "unit", "peer": "agent", "cmd/muster": "cli", "ztoc": "unit",
		"tests/cluster": "cluster", "tests/cluster/slurm": "slurm", "tests/cluster/soak": "soak", "tests/e2e/install": "e2e", "tests/gate": "unit",
	}
	var all []goPackage
	for name := range want {
		all = append(all, packagesNamed(name)...)
	}
	for _, name := range stageNames() {
		packages, err := inStages(all, name)
		if err != nil {
			t.Fatal(err)
		}
		for _, j := range fullTier(packages, "", nil) {
			if want[j.pkg.name()] != name || j.stage.name != name {
				t.Errorf("%s runs in %s", j.pkg.name(), name)
			}
			delete(want, j.pkg.name())
		}
	}
	if len(want) > 0 {
		t.Errorf("in no stage: %v", want)
	}
	if packages, err := inStages(all, "cli, slurm soak"); err != nil || len(packages) != 3 {
		t.Errorf("three stages have %v, %v", packages, err)
	}
	if _, err := inStages(all, "e2e,slrum"); err == nil || !strings.Contains(err.Error(), `"slrum"`) {
		t.Errorf("a mistyped stage gives %v", err)
	}
}

func TestFullTierLeavesOutExactlyThePassedTests(t *testing.T) {
	jobs := fullTier(packagesNamed("agent", "ztoc"), "", map[string][]string{"agent": {"TestA", "TestB"}})
	skip := regexp.MustCompile(strings.TrimPrefix(jobs[0].args[0], "-test.skip="))
	if !skip.MatchString("TestA") || !skip.MatchString("TestB") || skip.MatchString("TestAB") || len(jobs[1].args) > 0 {
		t.Errorf("jobs: %+v", jobs)
	}
}

// The first job of each kind ends only when the other has started.
func TestWaitingStagesRunBesideTheOthers(t *testing.T) {
	var jobs []job
	for _, waits := range []bool{false, true} {
		jobs = append(jobs, slices.Repeat([]job{{stage: stage{waits: waits}}}, 1000)...)
	}
	var bothKinds sync.WaitGroup
	bothKinds.Add(2)
	started := map[bool]func(){false: sync.OnceFunc(bothKinds.Done), true: sync.OnceFunc(bothKinds.Done)}
	count := runJobs(jobs, func(j job) *tally {
		started[j.stage.waits]()
		bothKinds.Wait()
		return &tally{passed: 1}
	})
	if count.passed != len(jobs) {
		t.Errorf("%d of %d jobs ran", count.passed, len(jobs))
	}
}

func TestWorkflowRunsEveryStage(t *testing.T) {
	text, err := os.ReadFile("../../.github/workflows/ci.yml")
	if err != nil {
		t.Fatal(err)
	}
	var workflow struct {
		Jobs map[string]struct {
			Strategy struct{ Matrix struct{ Stage []string } }
		}
	}
	if err := yaml.Unmarshal(text, &workflow); err != nil {
		t.Fatal(err)
	}
	if got := workflow.Jobs["full"].Strategy.Matrix.Stage; !slices.Equal(slices.Sorted(slices.Values(got)), slices.Sorted(slices.Values(stageNames()))) {
		t.Errorf("the workflow has the stages %q, the gate %q", got, stageNames())
	}
}
