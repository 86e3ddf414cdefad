package main

import (
	"fmt"
	"io"
	"strings"
)

// A route is a way to start an image, with the one real test of it that the short tier runs.
type route struct{ name, pkg, test string }

var routes = []route{
	{"muster run", "tests/e2e", "TestNumpy"},
	{"the Apptainer wrapper", "tests/e2e", "TestTutorial"},
	{"a job on several agents", "tests/cluster", "TestF25Stage"},
	{"Slurm", "tests/cluster/slurm", "TestSlurm/numpy_on_every_node"},
	{"containerd", "tests/containerd", "TestPullAndRun"},
}

// shortTier returns the jobs of the short tier: every package with -short and, optionally, the routes.
func shortTier(packages []goPackage, withRoutes bool) (jobs []job) {
	for _, p := range packages {
		var patterns []string
		for _, r := range routes {
			if r.pkg == p.name() && withRoutes {
				patterns = append(patterns, "^"+strings.ReplaceAll(r.test, "/", "$/^")+"$")
			}
		}
		if len(patterns) > 0 {
			jobs = append(jobs, job{pkg: p, stage: stage{name: "routes", waits: true, wholeProgram: true}, args: []string{"-test.run=" + strings.Join(patterns, "|")}})
		}
		jobs = append(jobs, job{pkg: p, stage: stage{name: "short"}, short: true})
	}
	return jobs
}

// checkRoutes says which routes were left out and why. A route whose test has been renamed is a failure.
func (n *tally) checkRoutes(w io.Writer, missing string) {
	for _, r := range routes {
		switch outcome := n.outcomes[r.pkg+" "+r.test]; {
		case missing != "":
			fmt.Fprintf(w, "left out: %s, whose test needs %s\n", r.name, missing)
		case outcome == "skip":
			fmt.Fprintf(w, "left out: %s, whose test %s was skipped\n", r.name, r.test)
		case outcome == "":
			n.fail(w, fmt.Sprintf("%s: %s has not run %s", r.name, r.pkg, r.test))
		}
	}
}
