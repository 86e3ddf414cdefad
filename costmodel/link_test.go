package costmodel

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

func parameterOf(e Estimation, name string) Parameter {
	return e.Parameters[slices.IndexFunc(e.Parameters, func(p Parameter) bool { return p.Name == name })]
}

// Each node's link has 5 MB/s, so 40 MB need 8 s with muster too. Plain pulls alone cannot tell that from a limit on each response.
func TestSlowLinksAreWithinMustersRange(t *testing.T) {
	for name, events := range map[string][]Event{
		"timed":   slices.Concat(timedRuns("skopeo-umoci", 1, 5e6, "+origin=5000000"), timedRuns("skopeo-umoci", 4, 5e6, "+origin=20000000")),
		"untimed": slices.Concat(timedRuns("podman", 1, 4.5e6, ""), timedRuns("podman", 4, 4e6, "")),
	} {
		e := estimateFrom(t, 4, Use{}, events)
		if got := e.Outcome(StrategyFirst).Median; got.Low > 4 || got.High < 8 || !strings.Contains(fmt.Sprint(e.Notes), "muster-complete would show") {
			t.Errorf("%s: %+v, %q", name, got, e.Notes)
		}
	}
}

// Each node's link has 5 MB/s, and four nodes show that the registry is not the limit.
func TestMustersRunsShowSlowLinks(t *testing.T) {
	timed := timedRuns("skopeo-umoci", 4, 5e6, "+origin=20000000")
	oneCached := slices.Clone(timed)
	oneCached[len(oneCached)-1].Pull = 1
	for name, events := range map[string][]Event{
		"timed":                slices.Concat(timed, timedRuns(completeStart, 4, 5e6, "")),
		"untimed":              slices.Concat(timedRuns("podman", 1, 4.5e6, ""), timedRuns("podman", 4, 4e6, ""), timedRuns(completeStart, 1, 5e6, "")),
		"one large pull":       slices.Concat(timed, largeRuns("podman", 1, 5e6, "")[:1], timedRuns(completeStart, 4, 5e6, "")),
		"one fast pull":        slices.Concat(oneCached, timedRuns(completeStart, 1, 5e6, "")),
		"forwarding is slower": slices.Concat(timed, timedRuns(completeStart, 4, 4e6, "")),
		"half as fast":         slices.Concat(timed, timedRuns(completeStart, 4, 2.5e6, "")),
	} {
		e := estimateFrom(t, 1, Use{}, events)
		if link := parameterOf(e, ParamLink); link.Mid != 5e6 || e.Outcome(StrategyFirst).Median.Mid < 7.9 {
			t.Errorf("%s: the link is %v; %q", name, link.Range, e.Notes)
		}
	}
}

// A study's small images do not reach a link's full rate, so a larger one may be somewhat faster.
func TestRangeExtendsBelowAFittedLink(t *testing.T) {
	events := slices.Concat(timedRuns("skopeo-umoci", 4, 5e6, "+origin=20000000"), timedRuns(completeStart, 4, 5e6, ""))
	e := estimateFrom(t, 4, Use{}, events)
	if got, factor := e.Outcome(StrategyFirst).Median, parameterOf(e, ParamPullFactor); got.Low > 0.9*got.Mid {
		t.Errorf("%+v with %+v", got, factor)
	}
}

// Four nodes with links of 50 Mbit/s have taken between 7.3 and 14.7 s for 41 MB.
func TestRangeCoversASwarmOnFullLinks(t *testing.T) {
	events := slices.Concat(timedRuns("skopeo-umoci", 4, 5.7e6, "+origin=22800000"), timedRuns(completeStart, 4, 5.3e6, ""))
	e := estimateFrom(t, 4, Use{}, events)
	got := e.Outcome(StrategyFirst).Slowest
	if got.Low > 7.3 || got.High < 14.7*40/41 || got.High > 3*got.Low {
		t.Errorf("%+v", got)
	}
}

func TestLinksAreNotSlowWithoutEvidence(t *testing.T) {
	partlyCached := timedRuns("podman", 1, 20e6, "cached")[2:]
	var contended []Event
	for _, nodes := range []int{1, 4, 8, 16, 32} {
		contended = append(contended, timedRuns("podman", nodes, 40e6/float64(nodes), "")...)
	}
	for name, events := range map[string][]Event{
		"one fast lone pull":            slices.Concat(timedRuns("podman", 1, 4.5e6, ""), partlyCached, timedRuns(completeStart, 1, 5e6, "")),
		"muster waited for a slow node": slices.Concat(contended, timedRuns(completeStart, 4, 12e6, "")),
		"one node count":                timedRuns("skopeo-umoci", 4, 5e6, "+origin=20000000"),
		"unpacking is the limit":        slices.Concat(timedRuns("podman", 1, 30e6, ""), timedRuns("podman", 4, 30e6, "")),
		"converting is the limit":       slices.Concat(timedRuns(apptainerPull, 1, 4e6, ""), timedRuns(apptainerPull, 4, 4e6, "")),
		"only muster":                   timedRuns(completeStart, 4, 5e6, ""),
	} {
		e := estimateFrom(t, 4, Use{}, events)
		if parameterOf(e, ParamLink).Origin != Assumed || !strings.Contains(fmt.Sprint(e.Notes), "All rows assume a link of 1250") {
			t.Errorf("%s: %q", name, e.Notes)
		}
	}
}

// withSlowNode returns plain pulls of three nodes. Two get 8 MB/s each, and the third has a link of 3 MB/s.
func withSlowNode() []Event {
	plain := timedRuns("skopeo-umoci", 3, 8e6, "+origin=9000000")
	for i, e := range plain {
		if e.Node == "2" {
			plain[i].Pull = e.NewBytes / 3e6
		}
	}
	return plain
}

// In muster's runs, the others have waited for the slow node.
func TestOneSlowNodeCountsOnce(t *testing.T) {
	e := estimateFrom(t, 3, Use{}, withSlowNode(), timedRuns("muster-mounted", 3, 3e6, ""))
	if parameterOf(e, ParamLink).Origin != Assumed || !strings.Contains(fmt.Sprint(e.Notes), "have slow nodes") {
		t.Errorf("%q", e.Notes)
	}
	const want = 40.0 / 3
	if got := e.Outcome(StrategyRegistry).Slowest; got.Low > want || got.High < want {
		t.Errorf("the slowest plain pull takes %+v, want %.1f s", got, want)
	}
	if got := e.Outcome(StrategyFirst).Slowest.Mid; got < want/1.1 || got > 1.1*want {
		t.Errorf("muster takes %g s, want %.1f s", got, want)
	}
}

func TestMustersRangeCoversASlowNodesLink(t *testing.T) {
	e := estimateFrom(t, 3, Use{}, withSlowNode(), timedRuns("skopeo-umoci", 1, 20e6, ""))
	if got := e.Outcome(StrategyFirst).Slowest; got.High < 40.0/3 || got.Mid > 10 {
		t.Errorf("%+v, %q", got, e.Notes)
	}
}

// Three nodes divide a link of 10 MB/s, and the same one is always last. muster needs 4 s for one copy.
func TestUnequalShareIsNoSlowLink(t *testing.T) {
	three := timedRuns("podman", 3, 4e6, "")
	for i, e := range three {
		if e.Node == "2" {
			three[i].Pull = 3 * e.NewBytes / 10e6
		}
	}
	e := estimateFrom(t, 3, Use{}, timedRuns("podman", 1, 10e6, ""), three)
	if got := e.Outcome(StrategyFirst).Slowest; got.High > 10 || strings.Contains(fmt.Sprint(e.Notes), "Slow nodes") {
		t.Errorf("%+v, %q", got, e.Notes)
	}
}

// Reads of a whole indexed image have waited 8 s for the nodes' links.
func TestWholeReadsAreNoMountTime(t *testing.T) {
	e := estimateFrom(t, 1, Use{}, timedRuns("muster-mounted", 4, 5e6, "+whole"))
	if first, later := e.Outcome(StrategyFirst).Median.Mid, e.Outcome(StrategyLater).Median.Mid; first < 7.9 || later > 2.5 {
		t.Errorf("the first pull takes %g s, and an eighth of it %g s", first, later)
	}
}

// largeRuns are like timedRuns, with images of 2.5 to 10 GB.
func largeRuns(strategy string, nodes int, rate float64, mark string) []Event {
	events := timedRuns(strategy, nodes, rate, mark)
	for i := range events {
		e := &events[i]
		e.TotalBytes, e.NewBytes, e.Pull = 250*e.TotalBytes, 250*e.NewBytes, 250*e.Pull
	}
	return events
}

// The nodes have links of 10 Gbit/s.
func TestOrdinaryLargeSitesKeepTheirLink(t *testing.T) {
	ordinary := slices.Concat(largeRuns("podman", 1, 30e6, ""), largeRuns("podman", 16, 30e6, ""))
	stragglers := largeRuns("podman", 256, 30e6, "")
	for i, e := range stragglers {
		switch {
		case e.Node == "7":
			stragglers[i].Pull *= 1.3
		case i%100 == 0: // another node each time
			stragglers[i].Pull *= 1.7
		}
	}
	for name, events := range map[string][]Event{
		"small plain pulls":   slices.Concat(ordinary, timedRuns("podman", 1, 8e6, "a"), timedRuns("podman", 1, 9e6, "b"), timedRuns("podman", 16, 8e6, "a"), timedRuns("podman", 16, 9e6, "b")),
		"small jobs":          slices.Concat(ordinary, timedRuns("muster-mounted", 1, 25e6, "+no-index")),
		"one slow lazy start": slices.Concat(ordinary, timedRuns(completeStart, 1, 400e6, ""), largeRuns("muster-mounted", 1, 1e9, "+lazy+origin=35000000")[:1]),
		"small pulls and jobs": slices.Concat(ordinary, timedRuns("muster-mounted", 1, 25e6, "+no-index"),
			timedRuns("podman", 2, 10e6, ""), timedRuns("podman", 4, 10e6, ""), timedRuns("podman", 8, 10e6, "")),
		"stragglers":            stragglers,
		"one response's rate":   slices.Concat(largeRuns("skopeo-umoci", 1, 40e6, "+origin=60000000"), largeRuns("skopeo-umoci", 2, 40e6, "+origin=120000000")),
		"indexing is the limit": slices.Concat(ordinary, largeRuns(completeStart, 16, 150e6, "")),
		"muster was slower":     slices.Concat(largeRuns("podman", 1, 100e6, ""), largeRuns("podman", 16, 100e6, ""), largeRuns(completeStart, 16, 35e6, "")),
	} {
		m, err := Fit(events, "site")
		if err != nil {
			t.Fatal(err)
		}
		for _, model := range []string{"a new model", "a model without loads"} {
			e := estimateAtSite(t, m, 256)
			if link := parameterOf(e, ParamLink); link.Mid != 1.25e9 || strings.Contains(fmt.Sprint(e.Notes), "Slow nodes") {
				t.Errorf("%s, %s: %q", name, model, e.Notes)
			}
			for i := range m.Runs {
				m.Runs[i].Load = load{}
			}
		}
	}
}
