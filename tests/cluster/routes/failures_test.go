package routes

import (
	"regexp"
	"slices"
	"strings"
	"testing"
)

// A knownFailure is a way in which muster still breaks a promise.
type knownFailure struct {
	cells   string // a regular expression for the names of the cells, which have the form PROMISE/ROUTE,NODES,AGENTS
	symptom string // a part of the message with which these cells fail
	reason  string
	// race is set if the failure depends on timing, so that a cell may also pass.
	race bool
}

// knownFailures excuses only the messages that it names. Remove an entry when its cause is fixed: the test fails until then.
var knownFailures = []knownFailure{
	{
		cells: `^clean end/(Slurm|Flux) .*,2 nodes`, symptom: "the jobs have left", race: true,
		reason: "An epilog releases nothing on a node that only a peer has asked, because that node has no record of the job.",
	},
}

// judge compares the problems that a cell has found with knownFailures, and fails the test if they differ.
func judge(t *testing.T, cell string, problems []string) (outcome, reason string) {
	var reasons []string
	unexpected := slices.Clone(problems)
	for _, known := range knownFailures {
		if !regexp.MustCompile(known.cells).MatchString(cell) {
			continue
		}
		hasSymptom := func(problem string) bool { return strings.Contains(problem, known.symptom) }
		unexpected = slices.DeleteFunc(unexpected, hasSymptom)
		switch first := slices.IndexFunc(problems, hasSymptom); {
		case first >= 0:
			t.Logf("known failure: %s", problems[first])
			reasons = append(reasons, known.reason)
		case !known.race:
			t.Errorf("the cell does not fail with %q, so remove it from knownFailures", known.symptom)
		}
	}
	for _, problem := range unexpected {
		t.Error(problem)
	}
	switch {
	case t.Failed():
		return "FAIL", ""
	case len(reasons) > 0:
		return "known", strings.Join(reasons, " ")
	}
	return "ok", ""
}
