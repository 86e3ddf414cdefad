package failures

import (
	"encoding/json"
	"slices"
	"testing"
	"time"

	"github.com/muster-hpc/muster/report"
)

// CheckReportOfOutage checks the JSON report of a job that has waited through a registry outage. The test has seen the job wait for
// the duration least, and exist for the duration most.
func CheckReportOfOutage(t testing.TB, text string, least, most time.Duration) {
	t.Helper()
	var all []report.Report
	if err := json.Unmarshal([]byte(text), &all); err != nil || len(all) == 0 {
		t.Fatalf("%v: %s", err, text)
	}
	var waiting float64
	var delays []report.Delay
	for _, r := range all {
		waiting, delays = waiting+r.Waiting, append(delays, r.Delays...)
	}
	t.Logf("%.1f node-seconds on %d nodes, which waited for %v to %v", waiting, all[0].Nodes, least, most)
	// On a busy machine, the test sees the job's messages late, and time passes between the prolog and the step.
	if waiting < least.Seconds()/2 || waiting > most.Seconds()*float64(all[0].Nodes) {
		t.Errorf("the job waited for %v to %v, but the report is %s", least, most, text)
	}
	if !slices.ContainsFunc(delays, func(d report.Delay) bool { return d.Kind == report.CauseOrigin }) {
		t.Errorf("the report does not name the registry: %+v", delays)
	}
}
