package costmodel

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
)

// siteModel is fitted on pulls of 1, 2 and 3 GB, in which each of so many nodes gets the given rate.
func siteModel(t *testing.T, strategy string, rates map[int]float64) *Model {
	t.Helper()
	var events []Event
	for nodes, rate := range rates {
		for _, bytes := range []float64{1e9, 2e9, 3e9} {
			for node := range nodes {
				events = append(events, Event{
					Run: fmt.Sprint(nodes, bytes), Strategy: strategy, Image: fmt.Sprint("app:", bytes), Content: ContentApp,
					TotalBytes: bytes, NewBytes: bytes, ClusterNodes: nodes, Node: itoa(node), Pull: bytes / rate,
				})
			}
		}
	}
	m, err := Fit(events, "site")
	if err != nil {
		t.Fatal(err)
	}
	return m
}

func estimateAtSite(t *testing.T, m *Model, hosts int) Estimation {
	t.Helper()
	s := Scenario{Images: sequence(1, true, 1000, 1000, 1000), Hosts: hosts, Model: m, Parameters: Defaults(m, "")}
	s.Parameters.Give(ParamPrice, exactly(1), "")
	e, err := Estimate(s)
	if err != nil {
		t.Fatal(err)
	}
	return e
}

// 3 GB need 250 s on a link of 12 MB/s.
func TestNoRowBeatsTheSitesLink(t *testing.T) {
	shared := map[int]float64{1: 12e6, 2: 6e6, 4: 3e6}
	released := siteModel(t, "harbor", shared)
	for i := range released.Runs {
		released.Runs[i].Load = load{}
	}
	for name, m := range map[string]*Model{
		"several nodes": siteModel(t, "harbor", shared), "a model without loads": released,
		"one node":    siteModel(t, "podman", map[int]float64{1: 12e6}),
		"only muster": siteModel(t, "muster-complete", map[int]float64{4: 12e6}),
	} {
		e := estimateAtSite(t, m, 64)
		for _, o := range e.Strategies {
			if o.Median.Mid < 0.95*o.Egress.Mid/12e6 {
				t.Errorf("%s: %s takes %g bytes in %g s", name, o.Name, o.Egress.Mid, o.Median.Mid)
			}
		}
		if got := e.Outcome(StrategyFirst).Slowest; got.Low > 255 || got.Mid > 275 {
			t.Errorf("%s: the first pull takes %+v", name, got)
		}
	}
}

// Each GB takes 100 s on the link, and then 50 s to unpack. muster does not unpack.
func TestUnpackingIsNotTakenForTheLink(t *testing.T) {
	e := estimateAtSite(t, siteModel(t, "harbor", map[int]float64{1: 1e9 / 150, 2: 1e9 / 250}), 4)
	if got := e.Outcome(StrategyFirst).Slowest; got.Mid < 300 || got.Mid > 315 || got.High > 3*got.Low {
		t.Errorf("the first pull takes %+v", got)
	}
}

func TestRegistryWithoutALimitInSight(t *testing.T) {
	e := estimateAtSite(t, siteModel(t, "harbor", map[int]float64{1: 30e6, 4: 30e6}), 8)
	if got := e.Outcome(StrategyRegistry).Median.Mid; got < 95 || got > 110 {
		t.Errorf("3 GB at 30 MB/s take %g s", got)
	}
}

func TestMustersPullsAreNotPlain(t *testing.T) {
	const (
		started  = `{"reason":"Started","source":{"host":"n1"},"involvedObject":{"namespace":"muster","name":"muster-x7k2p"},`
		fellBack = `{"reason":"FellBack","source":{"host":"n1","component":"muster"},`
	)
	at := func(hour string) string { return `"firstTimestamp":"2024-11-10T` + hour + `:00:00Z"}` }
	pull := pulledEvent("n1", "10:01:00", "20s")
	reported := func(seconds float64) []Event {
		return []Event{{Strategy: "muster-mounted", Image: "ghcr.io/a@sha256:0", Node: "n1", TotalBytes: 1.999e9, NewBytes: 1.999e9, Pull: seconds}}
	}
	for name, c := range map[string]struct {
		text    string
		reports []Event
		plain   bool
	}{
		"before muster":    {pull + started + at("11"), nil, true},
		"after muster":     {pull + started + at("09"), nil, false},
		"after a fallback": {pull + fellBack + at("09") + started + at("08"), nil, true},
		"another node":     {pulledEvent("n2", "10:01:00", "20s") + started + at("09"), nil, true},
		"too fast":         {pulledEvent("n1", "10:01:00", "3s"), nil, false},
		"also in a report": {pull, reported(19), false},
		"another start":    {pull, reported(2), true},
	} {
		events, err := ReadEvents(strings.NewReader(c.text))
		if err != nil {
			t.Fatal(err)
		}
		runs, err := runsOf(Usable(append(events, c.reports...)))
		if err != nil || runs[0].plain() != c.plain {
			t.Errorf("%s: %+v, %v", name, runs, err)
		}
	}
}

// A study of two sizes: the link has 5 MB/s, and containerd needs as long again to unpack.
func TestMustersPullsProveTheLink(t *testing.T) {
	var events []Event
	for strategy, rate := range map[string]float64{"containerd": 2.5e6, "muster-complete": 5e6, "muster-lazy": 40e6} {
		for _, bytes := range []float64{0.3e9, 3e9} {
			events = append(events, Event{
				Run: fmt.Sprint(strategy, bytes), Strategy: strategy, Image: fmt.Sprint("app:", bytes), Content: ContentApp,
				TotalBytes: bytes, NewBytes: bytes, ClusterNodes: 1, Node: "n", Pull: bytes / rate,
			})
		}
	}
	m, err := Fit(events, "site")
	if err != nil {
		t.Fatal(err)
	}
	e := estimateAtSite(t, m, 1)
	for strategy, want := range map[string]float64{StrategyFirst: 600, StrategyRegistry: 1200} {
		if got := e.Outcome(strategy).Median; got.Mid < 0.9*want || got.Mid > 1.1*want || got.Low == got.High {
			t.Errorf("%s takes %+v, want %g s", strategy, got, want)
		}
	}
}

// A study behind a link of 4 MB/s. Its mounts have no index, so they take as long as the download.
func TestStudysMountsAreFirstPulls(t *testing.T) {
	var events []Event
	for strategy, rate := range map[string]float64{"skopeo-umoci": 3.8e6, "muster-mounted": 4e6} {
		for _, bytes := range []float64{1.5e9, 3e9} {
			events = append(events, Event{
				Run: fmt.Sprint("study/", strategy, "/", bytes), Strategy: strategy, Image: fmt.Sprint("localhost:5000/app:", bytes),
				Content: ContentApp, TotalBytes: bytes, NewBytes: bytes, ClusterNodes: 1, Node: "n", Pull: bytes / rate,
			})
		}
	}
	m, err := Fit(events, "site")
	if err != nil {
		t.Fatal(err)
	}
	s := Scenario{Images: sequence(1, true, 1000, 1000, 1000), Hosts: 1, Model: m, Registry: "localhost:5000", Parameters: Defaults(m, "")}
	s.Parameters.Give(ParamPrice, exactly(1), "")
	e, err := Estimate(s)
	if err != nil {
		t.Fatal(err)
	}
	first, known := e.Outcome(StrategyFirst).Median.Mid, e.Outcome(StrategyKnown).Median.Mid
	if first < 700 || first > 825 || known > 75 || strings.Contains(fmt.Sprint(e.Notes), "no data on") {
		t.Errorf("the first pull takes %g s, and a start from peers %g s: %q", first, known, e.Notes)
	}
}

// The site's jobs have started an image of 3 GB in 300 s.
func TestFirstPullFollowsTheSitesReports(t *testing.T) {
	for _, mark := range []string{"+no-index", ""} {
		var events []Event
		for i := range 3 {
			events = append(events, Event{
				Run: itoa(i) + mark, Strategy: "muster-mounted", Image: "app", Content: ContentApp, TotalBytes: 3e9, NewBytes: 3e9, ClusterNodes: 1, Node: "n", Pull: 300,
			})
		}
		m, err := Fit(events, "site")
		if err != nil {
			t.Fatal(err)
		}
		e := estimateAtSite(t, m, 1)
		if got := e.Outcome(StrategyFirst).Median.Mid; got < 270 || got > 330 {
			t.Errorf("%q: the first pull takes %g s", mark, got)
		}
	}
}

func TestRegistrysRateComesOnlyFromItsOwnBytes(t *testing.T) {
	var events []Event
	for run, seconds := range map[string]float64{"1+lazy+origin=10000000": 60, "2+lazy+origin=10000000": 70, "5": 65, "3+from-peers": 30, "4+from-peers": 30} {
		strategy := "muster-mounted"
		if seconds == 30 {
			strategy = "muster-complete"
		}
		events = append(events, Event{
			Run: run, Strategy: strategy, Image: "app", Content: ContentApp, TotalBytes: 3e9, NewBytes: 3e9, ClusterNodes: 1, Node: "n", Pull: seconds,
		})
	}
	m, err := Fit(events, "site")
	if err != nil {
		t.Fatal(err)
	}
	e := estimateAtSite(t, m, 1)
	for _, strategy := range []string{StrategyFirst, StrategyRegistry} {
		if got := e.Outcome(strategy).Median.Mid; got < 300 || got > 400 {
			t.Errorf("%s: 3 GB at 10 MB/s take %g s", strategy, got)
		}
	}
}

func TestFasterRegistryHelpsPlainPullsToo(t *testing.T) {
	m := siteModel(t, "harbor", map[int]float64{1: 4e6, 4: 1e6})
	s := Scenario{Images: sequence(1, true, 1000, 1000, 1000), Hosts: 4, Model: m, Parameters: Defaults(m, "")}
	s.Parameters.Give(ParamPrice, exactly(1), "")
	s.Parameters.Give(ParamOrigin, exactly(1e9), "")
	e, err := Estimate(s)
	if err != nil {
		t.Fatal(err)
	}
	if got := e.Outcome(StrategyRegistry).Median.Mid; got > 300 {
		t.Errorf("a plain pull takes %g s, and took 3000 s behind the slow registry", got)
	}
}

// The site's pulls take the longer of two times: that on the registry's link, and that of one node at 80 MB/s.
func TestEstimatesFollowASharedLink(t *testing.T) {
	seconds := func(link float64, nodes int) float64 { return max(3e9*float64(nodes)/link, 3e9/80e6) }
	for _, c := range []struct {
		link     float64
		measured []int
		hosts    int
		given    float64
	}{
		{50e6, []int{1, 2, 4, 8}, 64, 100e6},
		{50e6, []int{1, 2, 4, 8}, 64, 196e6},
		{500e6, []int{1, 4, 16, 32}, 33, 0},
		{500e6, []int{1, 4, 16, 32}, 64, 0},
		{500e6, []int{1, 4, 16, 32}, 32, 50e9},
		{100e6, []int{8}, 4, 0},
	} {
		rates := map[int]float64{}
		for _, nodes := range c.measured {
			rates[nodes] = 3e9 / seconds(c.link, nodes)
		}
		m := siteModel(t, "harbor", rates)
		s := Scenario{Images: sequence(1, true, 1000, 1000, 1000), Hosts: c.hosts, Model: m, Parameters: Defaults(m, "")}
		s.Parameters.Give(ParamPrice, exactly(1), "")
		if c.given > 0 {
			s.Parameters.Give(ParamOrigin, exactly(c.given), "")
		}
		e, err := Estimate(s)
		if err != nil {
			t.Fatal(err)
		}
		if got, want := e.Outcome(StrategyRegistry).Median.Mid, seconds(max(c.link, c.given), c.hosts); got < 0.95*want || got > 1.15*want {
			t.Errorf("%+v: a plain pull takes %g s, want %g", c, got, want)
		}
		if got, most := e.Outcome("near").Median.Mid, 3*seconds(c.link, 1); got > most {
			t.Errorf("%+v: a pull from a mirror takes %g s, want at most %g", c, got, most)
		}
	}
}

func TestDownloadedFileIsNotConverted(t *testing.T) {
	s := Scenario{Images: sequence(1, true, 3000), Hosts: 1, Model: Study(), Parameters: Defaults(Study(), "")}
	s.Images[0].Use.Conversion = DownloadedInJob
	s.Parameters.Give(ParamPrice, exactly(1), "")
	s.Parameters.Give(ParamResponse, exactly(100e6), "")
	e, err := Estimate(s)
	if got := e.Outcome(StrategyRegistry).Median.Mid; err != nil || got < 30 || got > 35 {
		t.Errorf("3 GB at 100 MB/s take %g s: %v", got, err)
	}
}

// Each node unpacks 5 MB/s, and the downloads of three nodes have filled a link of 50 MB/s. 3 GB need 60 s on it.
func TestTimedDownloadsProveTheLink(t *testing.T) {
	m := siteModel(t, "skopeo-umoci", map[int]float64{1: 5e6, 3: 5e6})
	if notes := strings.Join(estimateAtSite(t, m, 3).Notes, " "); !strings.Contains(notes, "faster than its ranges") {
		t.Errorf("without a timed download, the notes are %q", notes)
	}
	for i := range m.Runs {
		m.Runs[i].ID += "+origin=50000000"
	}
	e := estimateAtSite(t, m, 3)
	if got := e.Outcome(StrategyFirst).Slowest; got.Low > 60 || got.High < 60 || got.Mid > 75 {
		t.Errorf("the first pull takes %+v", got)
	}
}

// Jobs have read some or all of an indexed image of 3 GB. The registry sends 10 MB/s.
func TestReadsOfIndexedImages(t *testing.T) {
	const rate = "+origin=10000000"
	for name, runs := range map[string]map[string]float64{
		"one long partial read": {"1+lazy" + rate: 2, "2+lazy": 1, "3+lazy" + rate: 30},
		"long partial reads":    {"1+lazy" + rate: 100, "2+lazy" + rate: 100, "3+lazy" + rate: 100},
		"whole reads":           {"1" + rate: 300, "2" + rate: 300, "3" + rate: 300},
		"late whole reads":      {"1" + rate: 250, "2" + rate: 250, "3" + rate: 250},
		"and a short job":       {"1" + rate: 300, "2" + rate: 300, "3" + rate: 300, "4+lazy": 1},
	} {
		var events []Event
		for run, seconds := range runs {
			events = append(events, Event{
				Run: run, Strategy: "muster-mounted", Image: "app", Content: ContentApp, TotalBytes: 3e9, NewBytes: 3e9, ClusterNodes: 1, Node: "n", Pull: seconds,
			})
		}
		m, err := Fit(events, "site")
		if err != nil {
			t.Fatal(err)
		}
		e := estimateAtSite(t, m, 1)
		if got := e.Outcome(StrategyFirst).Median.Mid; got < 300 || got > 400 {
			t.Errorf("%s: 3 GB at 10 MB/s take %g s", name, got)
		}
		if mount := Defaults(m, "")[paramSiteMount].Mid; mount > 2 {
			t.Errorf("%s: a mount takes %g s", name, mount)
		}
	}
}

// timedRuns are pulls of 10 to 40 MB, in which each of so many nodes gets the given rate. mark ends their IDs.
func timedRuns(strategy string, nodes int, rate float64, mark string) (events []Event) {
	for _, bytes := range []float64{10e6, 20e6, 40e6} {
		for node := range nodes {
			events = append(events, Event{
				Run: fmt.Sprint(strategy, nodes, bytes) + mark, Strategy: strategy, Image: fmt.Sprint("app:", bytes), Content: ContentApp,
				TotalBytes: bytes, NewBytes: bytes, ClusterNodes: nodes, Node: itoa(node), Pull: bytes / rate,
			})
		}
	}
	return events
}

// estimateFrom fits a model, and estimates 40 MB on some nodes.
func estimateFrom(t *testing.T, hosts int, use Use, events ...[]Event) Estimation {
	t.Helper()
	m, err := Fit(slices.Concat(events...), "site")
	if err != nil {
		t.Fatal(err)
	}
	s := Scenario{Images: sequence(1, true, 20, 20), Hosts: hosts, Slow: m.Spread.SlowShare, Model: m, Parameters: Defaults(m, "")}
	s.Images[0].Use = use
	s.Parameters.Give(ParamPrice, exactly(1), "")
	e, err := Estimate(s)
	if err != nil {
		t.Fatal(err)
	}
	return e
}

// Three nodes divide a link of 10 MB/s unevenly: two have 4 MB/s each, and the third gets all of it once they are done.
func TestUnevenPullsDoNotRaiseTheRegistrysRate(t *testing.T) {
	three := timedRuns("podman", 3, 4e6, "")
	for i, e := range three {
		if e.Node == "2" {
			three[i].Pull = 3 * e.NewBytes / 10e6
		}
	}
	e := estimateFrom(t, 3, Use{}, timedRuns("podman", 1, 10e6, ""), three)
	if got := e.Outcome(StrategyFirst).Median.Mid; got < 3.99 || !strings.Contains(fmt.Sprint(e.Notes), "All rows assume 10.0 MB/s") {
		t.Errorf("40 MB take %g s; %q", got, e.Notes)
	}
}

// The second node starts when the first has a part of the image, and neither slows the other down.
func TestStaggeredPullsDoNotSuggestAFullLink(t *testing.T) {
	for _, head := range []float64{0.1, 0.4, 0.5, 0.75} {
		two := timedRuns("podman", 2, 10e6, "")
		for i, e := range two {
			if e.Node == "1" {
				two[i].Start = head * e.Pull
			}
		}
		e := estimateFrom(t, 64, Use{}, timedRuns("podman", 1, 10e6, ""), two)
		if !strings.Contains(fmt.Sprint(e.Notes), "delivered 20.0 MB/s in the model's data; its limit was not reached") {
			t.Errorf("with a head start of %g pulls: %q", head, e.Notes)
		}
	}
}

// A link of 10 MB/s is always full. The first node has it to itself until the second starts, and then they divide it evenly.
func TestStaggeredPullsOnAFullLink(t *testing.T) {
	for _, head := range []float64{0.1, 0.25, 0.5, 0.75, 0.9} {
		two := timedRuns("podman", 2, 10e6, "")
		for i, e := range two {
			two[i].Pull = (2 - head) * e.Pull
			if e.Node == "1" {
				two[i].Start = head * e.Pull
			}
		}
		e := estimateFrom(t, 64, Use{}, timedRuns("podman", 1, 10e6, ""), two)
		got := parameterOf(e, ParamOrigin)
		if got.Low > 10e6 || got.High < 10e6 {
			t.Errorf("with a head start of %g pulls, the registry's rate is %v; %q", head, got.Range, e.Notes)
		}
	}
}

// Each node gets 4 MB/s alone, and its share of that with others. The study's images are not the one that is estimated.
func TestAnotherImageTakesAsLongAsTheStudys(t *testing.T) {
	for _, many := range []int{2, 3, 8, 32} {
		one, together := timedRuns("podman", 1, 4e6, ""), timedRuns("podman", many, 4e6/float64(many), "")
		m, err := Fit(slices.Concat(one, together, timedRuns(lazyStart, 64, 20e6, "")), "site")
		if err != nil {
			t.Fatal(err)
		}
		p := m.predictor((*run).plain, "", "")
		for _, nodes := range []int{1, many} {
			got, want := p.seconds(piece{name: "other", bytes: 40e6, newBytes: 40e6}, nodes), 10*float64(nodes)
			if got < want/1.2 || got > 1.2*want {
				t.Errorf("after a study on 1 and %d nodes, %d take %.1f s, want %g", many, nodes, got, want)
			}
		}
	}
}

// podman takes 1 s, and Apptainer 10 s with its conversion.
func TestApptainersPullsAreNotAveragedWithOthers(t *testing.T) {
	for want, use := range map[float64]Use{1: {}, 10: {Compresses: true}} {
		e := estimateFrom(t, 1, use, timedRuns("podman", 1, 40e6, ""), timedRuns(apptainerPull, 1, 4e6, ""))
		if got := e.Outcome(StrategyRegistry).Median.Mid; math.Abs(got/want-1) > 0.1 {
			t.Errorf("%+v takes %g s, want %g s", use, got, want)
		}
	}
}

// Four nodes share a registry of 4 MB/s, which muster has for one copy.
func TestMustersRunsAreScoredAgainstMustersRow(t *testing.T) {
	m, err := Fit(slices.Concat(timedRuns("podman", 1, 4e6, ""), timedRuns("podman", 4, 1e6, "")), "site")
	if err != nil {
		t.Fatal(err)
	}
	if scores, err := Evaluate(m, timedRuns(completeStart, 4, 4e6, "")); err != nil || scores.All.MdAPE > 0.25 {
		t.Errorf("%+v, %v", scores, err)
	}
}

// Three nodes of a study each take 3 s for their own reads.
func TestUnsharedLazyStartsAreNoMountTime(t *testing.T) {
	lazy := timedRuns(lazyStart, 3, 1, "")
	for i := range lazy {
		lazy[i].Pull = 3
	}
	e := estimateFrom(t, 3, Use{}, lazy, timedRuns("podman", 1, 10e6, ""), timedRuns("podman", 3, 10e6/3, ""))
	if got := e.Outcome(StrategyLater).Median; got.Mid > 2 {
		t.Errorf("a start that needs a part of 40 MB at 10 MB/s takes %+v", got)
	}
}

// Three nodes took 8 s for 40 MB. One may take as long, or a third.
func TestOneNodeCountLeavesFewerNodesOpen(t *testing.T) {
	e := estimateFrom(t, 1, Use{}, timedRuns("podman", 3, 5e6, ""))
	if got := e.Outcome(StrategyRegistry).Median; got.Low > 2.7 || got.High < 7.9 {
		t.Errorf("%+v", got)
	}
}

// Four nodes share a registry of 5 MB/s, so a base of 30 MB that they need not pull again saves them 24 s.
func TestSavingFromSharedLayersFollowsTheSite(t *testing.T) {
	m, err := Fit(slices.Concat(timedRuns("podman", 1, 5e6, ""), timedRuns("podman", 4, 1.25e6, "")), "site")
	if err != nil {
		t.Fatal(err)
	}
	s := Scenario{Hosts: 4, Model: m, Parameters: Defaults(m, "")}
	for _, name := range []string{"a", "b"} {
		s.Images = append(s.Images, Image{Name: name, Layers: []Layer{{"base", 30e6}, {name, 5e6}}, Use: Use{Repeats: 1000, ReadWhole: true}})
	}
	s.Parameters.Give(ParamPrice, exactly(1), "")
	e, err := Estimate(s)
	if got := e.Sharing.SavedGiven; err != nil || got.Mid < 22 || got.Mid > 30 || got.Low > 24 || got.High < 24 {
		t.Errorf("%+v, %v", got, err)
	}
	if got := e.Sharing.Rate; got < 1e6 || got > 1.4e6 {
		t.Errorf("each node gets 1.25 MB/s, not %g", got)
	}
}

// A node pulls 100 MB/s, so a base of 10 GB saves it 100 s, whatever it does with the images afterwards.
func TestSavingFromSharedLayersExcludesConversion(t *testing.T) {
	m, err := Fit(slices.Concat(timedRuns("podman", 1, 100e6, ""), timedRuns("apptainer", 1, 20e6, "")), "site")
	if err != nil {
		t.Fatal(err)
	}
	for _, use := range []Use{{}, {Compresses: true}, {Conversion: ConvertedInJob}} {
		s := Scenario{Hosts: 1, Model: m, Parameters: Defaults(m, "")}
		for _, name := range []string{"a", "b"} {
			s.Images = append(s.Images, Image{Name: name, Layers: []Layer{{"base", 10e9}, {name, 10e6}}, Use: use})
		}
		s.Parameters.Give(ParamPrice, exactly(1), "")
		e, err := Estimate(s)
		if got := e.Sharing.SavedGiven.Mid; err != nil || got < 90 || got > 115 {
			t.Errorf("%+v: %g s, %v", use, got, err)
		}
	}
}

// One conversion took 8 s, and may have kept all of a node's cores busy. Four at once then take 32 s.
func TestTasksOfANodeMayPullInTurn(t *testing.T) {
	runs := slices.Concat(timedRuns("apptainer", 1, 5e6, ""), timedRuns("apptainer", 8, 5e6, "")) // the registry is not the limit
	alone, together := estimateFrom(t, 1, Use{Compresses: true}, runs), estimateFrom(t, 1, Use{Compresses: true, PullsPerNode: 4}, runs)
	for _, strategy := range []string{StrategyRegistry, "near"} {
		one, four := alone.Outcome(strategy).Slowest, together.Outcome(strategy).Slowest
		if four.High < 4*one.Mid || four.High > 8*one.High {
			t.Errorf("%s with one task: %+v; with four: %+v", strategy, one.Range, four.Range)
		}
	}
}
