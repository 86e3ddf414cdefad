package main

import (
	"io"
	"reflect"
	"strings"
	"testing"
)

func TestShortTierNamesWhatItLeavesOut(t *testing.T) {
	if jobs := shortTier(packagesNamed(routes[0].pkg), false); len(jobs) != 1 || !jobs[0].short {
		t.Errorf("jobs: %v", jobs)
	}
	var out strings.Builder
	count := newTally()
	count.checkRoutes(&out, "Debian 12")
	for _, r := range routes {
		if !strings.Contains(out.String(), "left out: "+r.name+", whose test needs Debian 12") {
			t.Errorf("%s is not named: %s", r.name, &out)
		}
	}
	if count.failed != 0 {
		t.Errorf("%d failures", count.failed)
	}
}

func TestRouteWithoutItsTestFails(t *testing.T) {
	count := newTally()
	count.short = true
	count.record(io.Discard, event{Action: "skip", Test: routes[0].test}, routes[0].pkg+" "+routes[0].test, nil)
	count.short = false
	for i, r := range routes[1:] {
		action := "pass"
		if i == 0 {
			action = "skip"
		}
		count.record(io.Discard, event{Action: action, Test: r.test}, r.pkg+" "+r.test, nil)
	}
	var out strings.Builder
	count.checkRoutes(&out, "")
	lines := strings.Split(strings.TrimSpace(out.String()), "\n")
	if count.failed != 1 || len(lines) != 2 || !strings.HasPrefix(lines[0], "FAIL "+routes[0].name) || !strings.HasPrefix(lines[1], "left out: "+routes[1].name) {
		t.Errorf("%d failures: %s", count.failed, &out)
	}
}

func TestOnlyWholeTestsAreRecordedAsPassed(t *testing.T) {
	count := newTally()
	record := func(name, action string) { count.record(io.Discard, event{Action: action, Test: name}, name, nil) }
	count.short = true
	for name, action := range map[string]string{
		"a/b TestWhole": "pass", "a/b TestWhole/part": "pass", "a/b TestLarge": "skip", "a/b TestBroken": "fail",
		"a/b TestMixed": "pass", "a/b TestMixed/small": "pass", "a/b TestMixed/large/x": "skip", "c TestWhole": "skip", "tests/e2e TestNumpy": "skip",
	} {
		record(name, action)
	}
	count.short = false
	for name, action := range map[string]string{
		"tests/e2e TestNumpy": "pass", "tests/e2e TestTutorial": "skip",
		"tests/cluster/slurm TestSlurm": "pass", "tests/cluster/slurm TestSlurm/numpy_on_every_node": "pass",
	} {
		record(name, action)
	}
	if got := count.passedWhole(); !reflect.DeepEqual(got, map[string][]string{"a/b": {"TestWhole"}, "tests/e2e": {"TestNumpy"}}) {
		t.Error(got)
	}
}
