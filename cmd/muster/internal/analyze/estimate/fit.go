package estimate

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/costmodel"
)

// ReadEvents reads and concatenates files of events. It skips duplicates, as exports often overlap.
func ReadEvents(files ...string) (all []costmodel.Event, err error) {
	type pull struct {
		run, strategy, image, node string
		seconds                    float64
	}
	key := func(e costmodel.Event) pull { return pull{e.Run, e.Strategy, e.Image, e.Node, e.Pull} }
	known := map[pull]bool{}
	for _, file := range files {
		events, err := input.Parse(file, costmodel.ReadEvents)
		if err != nil {
			return nil, err
		}
		for _, e := range events {
			if !known[key(e)] {
				all, known[key(e)] = append(all, e), true
			}
		}
	}
	separateRepeats(all)
	return all, nil
}

// separateRepeats renames the runs that reuse another's ID, as those of a repeated study do. An event joins the first run of that ID
// that lacks its node and is not complete.
func separateRepeats(events []costmodel.Event) {
	type place struct{ id, node string }
	nodes := map[string]int{}     // of each run
	complete := map[string]int{}  // how many of an ID's first runs are complete
	nextRepeat := map[place]int{} // the first run that may lack a node
	for i, e := range events {
		if e.Suspect { // a node's second pull in one run
			continue
		}
		for nodes[repeatOf(e.Run, complete[e.Run])] >= e.ClusterNodes {
			complete[e.Run]++
		}
		at := place{e.Run, e.Node}
		repeat := max(complete[e.Run], nextRepeat[at])
		events[i].Run, nextRepeat[at] = repeatOf(e.Run, repeat), repeat+1
		nodes[events[i].Run]++
	}
}

func repeatOf(id string, repeat int) string {
	if repeat == 0 {
		return id
	}
	return fmt.Sprintf("repeat-%d/%s", repeat, id)
}

// KubernetesCaveat returns a warning if kubelet's events count as plain pulls, and nothing shows which nodes use muster.
func KubernetesCaveat(events []costmodel.Event) string {
	fromKubelet := func(e costmodel.Event) bool { return e.Experiment == "kubernetes" }
	byMuster := func(e costmodel.Event) bool { return strings.HasPrefix(e.Strategy, "muster-") }
	if !slices.ContainsFunc(events, fromKubelet) || slices.ContainsFunc(events, byMuster) {
		return ""
	}
	return "kubelet's pulls are taken to be plain pulls; if these nodes use muster, also give the files from 'muster report --csv'"
}

// Fit fits a model and cross-validates it, so that its estimates can state their error.
func Fit(events []costmodel.Event, name string) (*costmodel.Model, error) {
	m, err := costmodel.Fit(events, name)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	m.Accuracy = costmodel.Validate(events)
	return m, nil
}

// An Evaluation holds the flags of 'muster estimate evaluate'.
type Evaluation struct {
	Model, By   string
	Folds, UpTo int
	Seed        uint64
}

// Run scores a model on a file of events, or cross-validates. It returns the scores and a function that prints them.
func (e Evaluation) Run(file string) (scores any, print func(io.Writer), err error) {
	events, err := ReadEvents(file)
	if err != nil {
		return nil, nil, err
	}
	dropped := len(events) - len(costmodel.Usable(events))
	if dropped == len(events) {
		return nil, nil, input.Errorf("%s: all %d events were cached, shared or disrupted: nothing to score", file, dropped)
	}
	c, err := e.compare(events)
	if scores = c; e.Model != "" {
		scores = c.Model
	}
	return scores, func(w io.Writer) {
		fmt.Fprintf(w, "%s; %d events dropped as cached, shared or disrupted\n\n", c.Split, dropped)
		printAccuracy(w, c.Printed)
		printScores(w, "model, per node", c.Model)
		if e.Model == "" {
			printScores(w, "a + b*new_bytes", c.Baseline)
			printScores(w, "a + b*new_bytes + c*layers", c.Layers)
		}
	}, err
}

func (e Evaluation) compare(events []costmodel.Event) (c costmodel.Comparison, err error) {
	switch {
	case e.UpTo != 0:
		return costmodel.Extrapolate(events, e.UpTo)
	case e.Model == "":
		return costmodel.CrossValidate(events, costmodel.By(e.By), e.Folds, e.Seed)
	}
	m, err := openModel(e.Model)
	if err != nil {
		return c, err
	}
	c.Split = "model of " + m.Source
	if c.Model, err = costmodel.Evaluate(m, events); err == nil {
		c.Printed, err = m.AccuracyOn(events)
	}
	return c, err
}

func printAccuracy(w io.Writer, a costmodel.Accuracy) {
	if a.All.N > 0 {
		printScoreTable(w, "plain pull as 'muster estimate' prints it, per held-out run",
			[]string{"median node", "images seen before", "images never seen", "from size and registry only", "slowest node"},
			a.All, a.Seen, a.Unseen, a.SizeOnly, a.Slowest)
	}
}

func printScores(w io.Writer, title string, s costmodel.Scores) {
	printScoreTable(w, title, []string{"all", "apps", "zeros", "makespan"}, s.All, s.Apps, s.Zeros, s.Makespan)
}

func printScoreTable(w io.Writer, title string, names []string, scores ...costmodel.Score) {
	fmt.Fprintln(w, title)
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(tw, "\tn\tmedian error\tP90\t")
	for i, s := range scores {
		if s.N > 0 {
			fmt.Fprintf(tw, "%s\t%d\t%.1f %%\t%.1f %%\t\n", names[i], s.N, 100*s.MdAPE, 100*s.P90)
		}
	}
	_ = tw.Flush()
	fmt.Fprintln(w)
}

// PrintFit describes a model that was written to the file out.
func PrintFit(w io.Writer, s costmodel.Summary, out string) {
	fmt.Fprintf(w, "%s: fitted on %d events of %d runs (%s), %d events dropped as cached, shared or disrupted\n\n", out, s.Events, s.Runs, s.Source, s.Dropped)
	printAccuracy(w, s.Accuracy)
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintln(tw, "FORMULA\tRUNS\tFIXED s\ts/LAYER\ts/GB\ts/GB PER 100 NODES\ts/GB INFLATED")
	for _, f := range s.Formulas {
		fmt.Fprintf(tw, "%s\t%d\t%.2f\t%.3f\t%.1f\t%.1f\t%.2f\n", f.Name, f.Runs, f.Fixed, f.PerLayer, f.PerGB, f.PerGBNode, f.PerUnpackedGB)
	}
	_ = tw.Flush()
	if s.Rate.Mid > 0 {
		fmt.Fprintf(w, "\nreal pulls above 200 MB: %.1f MB/s per node (%.1f to %.1f)\n", s.Rate.Mid/1e6, s.Rate.Low/1e6, s.Rate.High/1e6)
	}
	if s.Warm.Mid > 0 {
		fmt.Fprintf(w, "warm starts with muster: %.2f s\n", s.Warm.Mid)
	}
	fmt.Fprintf(w, "slow nodes, in most of their runs above 1.18 times the median: %d\n", len(s.Slow))
	for _, h := range s.Slow {
		fmt.Fprintf(w, "  %s\n", h)
	}
}
