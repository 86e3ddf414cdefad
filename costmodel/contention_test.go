package costmodel

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

// reportedJobs are four jobs on one node each that download 40 MB. They begin some minutes apart, from the given hour on.
func reportedJobs(hour, minutesApart int, seconds float64, image func(int) string) (events []Event) {
	for i := range 4 {
		events = append(events, Event{
			Run:      fmt.Sprintf("slurm-%d/0@20270105T%02d%02d00.%03d+no-index", i, hour, i*minutesApart, i),
			Strategy: "muster-mounted", Image: image(i), Content: ContentApp,
			TotalBytes: 40e6, NewBytes: 40e6, ClusterNodes: 1, Node: itoa(i), Pull: seconds,
		})
	}
	return events
}

// The registry sends 10 MB/s. Four members of an array have each had a quarter of that.
func TestSimultaneousJobsAreNoLonePulls(t *testing.T) {
	own := func(i int) string { return fmt.Sprint("localhost:5000/app:", i) }
	alone, array := reportedJobs(8, 1, 4, own), slices.Concat(reportedJobs(9, 0, 16, own), reportedJobs(10, 0, 16, own))
	const warning = "downloaded at the same time"
	e := estimateFrom(t, 1, Use{}, alone, array)
	if got := e.Outcome(StrategyFirst).Median.Mid; got < 3.9 || got > 4.4 || strings.Contains(fmt.Sprint(e.Notes), warning) {
		t.Errorf("a job takes %g s; %q", got, e.Notes)
	}
	if e := estimateFrom(t, 1, Use{}, array); !strings.Contains(fmt.Sprint(e.Notes), warning) {
		t.Errorf("with only the array: %q", e.Notes)
	}
	for name, image := range map[string]func(int) string{
		"one image":        func(int) string { return own(0) },
		"other registries": func(i int) string { return fmt.Sprint("localhost:500", i, "/app:1") },
	} {
		if got := Usable(slices.Concat(alone, reportedJobs(9, 0, 4, image))); len(got) != 8 {
			t.Errorf("%s: %d of 8 events are usable", name, len(got))
		}
	}
}

func TestOnlyLikeJobsStandInForContendedOnes(t *testing.T) {
	own := func(i int) string { return fmt.Sprint("localhost:5000/app:", i) }
	small, elsewhere := reportedJobs(8, 1, 1, own), reportedJobs(8, 1, 4, func(int) string { return "localhost:5001/app:1" })
	for i := range small {
		small[i].NewBytes = 1e6
	}
	marked := func(mark string) []Event {
		events := reportedJobs(8, 1, 1, own)
		for i := range events {
			events[i].Run = strings.Replace(events[i].Run, "+no-index", mark, 1)
		}
		return events
	}
	for name, others := range map[string][]Event{
		"small": small, "from elsewhere": elsewhere, "plain": timedRuns("podman", 1, 10e6, ""),
		"mounts of 0.3.0": marked(""), "lazy": marked("+lazy+origin=10000000"),
	} {
		if got := Usable(slices.Concat(others, reportedJobs(9, 0, 16, own))); len(got) != len(others)+4 {
			t.Errorf("%s: %d events are usable", name, len(got))
		}
	}
}

// The rates come from the largest runs, however few they are.
func TestContentionOfTheLargestJobsIsNoted(t *testing.T) {
	own := func(i int) string { return fmt.Sprint("localhost:5000/app:", i) }
	var small []Event
	for hour := range 5 {
		small = append(small, reportedJobs(hour, 1, 0.4, own)...)
	}
	for i := range small {
		small[i].NewBytes = 4e6
	}
	if e := estimateFrom(t, 1, Use{}, small, reportedJobs(9, 0, 16, own)); !strings.Contains(fmt.Sprint(e.Notes), "at the same time") {
		t.Errorf("%q", e.Notes)
	}
}

func TestLazyMountsAreNoDownloads(t *testing.T) {
	own := func(i int) string { return fmt.Sprint("localhost:5000/app:", i) }
	together := reportedJobs(9, 0, 4, own)
	for i := range 3 {
		together[i].Run, together[i].Pull = strings.Replace(together[i].Run, "+no-index", "+lazy", 1), 0.5
	}
	if got := Usable(slices.Concat(reportedJobs(8, 1, 4, own), together)); len(got) != 8 {
		t.Errorf("%d of 8 events are usable", len(got))
	}
}

// Each job has read for 2 s and ended a minute before the next, although its whole download would have taken 400 s.
func TestLazyJobsInTurnAreNotContended(t *testing.T) {
	jobs := reportedJobs(8, 1, 2, func(i int) string { return fmt.Sprint("localhost:5000/app:", i) })
	for i := range jobs {
		jobs[i].Run = strings.Replace(jobs[i].Run, "+no-index", "+lazy+origin=100000", 1)
	}
	if e := estimateFrom(t, 1, Use{}, jobs); strings.Contains(fmt.Sprint(e.Notes), "at the same time") {
		t.Errorf("%q", e.Notes)
	}
}

func TestCrossValidationDropsContendedJobs(t *testing.T) {
	own := func(i int) string { return fmt.Sprint("localhost:5000/app:", i) }
	c, err := CrossValidate(slices.Concat(reportedJobs(7, 1, 4, own), reportedJobs(8, 1, 4, own), reportedJobs(9, 0, 16, own)), ByRun, 10, 1)
	if err != nil || c.Model.All.N != 8 {
		t.Errorf("%d of the 8 lone jobs and 4 members of an array are scored: %v", c.Model.All.N, err)
	}
}
