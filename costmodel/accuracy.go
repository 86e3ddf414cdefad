package costmodel

import (
	"math"
	"slices"
)

// Accuracy is the error of the plain pull that [Estimate] returns, per application run that was left out of the fit.
type Accuracy struct {
	All      Score `json:"all"`           // median node; image name, registry and instance type are given
	Seen     Score `json:"seen_images"`   // the same, of images that the model has other runs of
	Unseen   Score `json:"unseen_images"` // the same, of images that it has no run of
	SizeOnly Score `json:"size_only"`     // median node; only bytes, nodes and registry are given
	Slowest  Score `json:"slowest"`       // slowest node against the observed makespan
}

type printedErrors struct{ seen, unseen, sizeOnly, slowest []float64 }

// printed evaluates a run's row as [Estimate] does with default parameters. For a plain pull, it does not fit the rates of the site.
func (m *Model) printed(r *run) figures {
	from := registry(r.Strategy)
	if isRuntime(r.Strategy) || byMuster(r.Strategy) { // an estimate does not know the runtime
		from = Registry(r.Image)
	}
	s := Scenario{
		Hosts: r.Nodes, Slow: m.Plain().Spread.SlowShare, Parameters: Defaults(m, from),
		Model: m, Registry: from, Instance: r.Instance,
	}
	images := []piece{{name: r.Image, hosts: r.Nodes, bytes: r.Total, newBytes: r.New, layers: int(r.Layers)}}
	images[0].use.Compresses = r.Strategy == apptainerPull
	s.predict(images)
	if !byMuster(r.Strategy) {
		return s.evaluate(StrategyRegistry, images, s.middle())
	}
	s.fitRegistry()
	s.fitLink()
	images[0].largest, images[0].largestOfAll = r.New/max(1, r.Layers), r.Total/max(1, r.Layers)
	if r.isLazy() { // it has had a layer with an index
		images[0].largestOfAll = r.Total
	}
	if m.staged(r) && !r.isLazy() {
		return s.evaluate(StrategyFirst, images, s.middle())
	}
	return s.evaluate(StrategyIndexed, images, s.middle())
}

func (e *printedErrors) add(m *Model, events []Event) error {
	runs, err := runsOf(Usable(events))
	for _, r := range runs {
		if !r.plain() {
			continue
		}
		known, observed := r.before(), median(r.pull)
		f, to := m.printed(&known), &e.unseen
		if slices.ContainsFunc(m.Plain().Runs, func(l learned) bool { return l.Image == r.Image }) {
			to = &e.seen
		}
		*to = append(*to, math.Abs(f.median/observed-1))
		e.slowest = append(e.slowest, math.Abs(f.slowest/r.makespan()-1))
		size := run{Strategy: r.Strategy, Nodes: r.Nodes, Total: r.New, New: r.New}
		e.sizeOnly = append(e.sizeOnly, math.Abs(m.printed(&size).median/observed-1))
	}
	return err
}

func (e *printedErrors) accuracy() Accuracy {
	return Accuracy{score(slices.Concat(e.seen, e.unseen)), score(e.seen), score(e.unseen), score(e.sizeOnly), score(e.slowest)}
}

// AccuracyOn scores m's estimates on events that it was not fitted on.
func (m *Model) AccuracyOn(events []Event) (Accuracy, error) {
	var e printedErrors
	err := e.add(m, events)
	return e.accuracy(), err
}

const (
	validationFolds = 10
	validationRuns  = 250 // the newest ones: twenty fits of more would take minutes
)

// Validate cross-validates the estimates of a model of events: by run, and for Unseen by image. Scores are zero
// where the events have too few plain pulls.
func Validate(events []Event) Accuracy {
	var recent []Event
	runs := map[string]bool{}
	for _, e := range slices.Backward(Usable(events)) {
		r := run{Strategy: e.Strategy, Content: e.Content, New: e.NewBytes}
		if r.plain() && (runs[e.Run] || len(runs) < validationRuns) {
			runs[e.Run], recent = true, append(recent, e)
		}
	}
	slices.Reverse(recent)
	validate := func(by By) Accuracy {
		var e printedErrors
		fold := foldsOf(recent, by, validationFolds, 1)
		for k := range validationFolds {
			learn, predict := split(recent, fold, k)
			if m, err := Fit(learn, ""); err != nil || e.add(m, predict) != nil {
				return Accuracy{}
			}
		}
		return e.accuracy()
	}
	a := validate(ByRun)
	a.Unseen = validate(ByImage).Unseen
	return a
}
