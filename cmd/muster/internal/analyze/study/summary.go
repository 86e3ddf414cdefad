package study

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/costmodel"
)

// A Row sums up the pulls of images of one size by one strategy.
type Row struct {
	Strategy string  `json:"strategy"`
	Bytes    float64 `json:"bytes"`
	Layers   int     `json:"layers"`
	Hosts    int     `json:"hosts"`
	Pulls    int     `json:"pulls"` // events
	Median   float64 `json:"median"`
	Slowest  float64 `json:"slowest"`
}

func summarize(events []costmodel.Event) []Row {
	type key struct {
		strategy, image string
		hosts           int
	}
	at := map[key]int{}
	rows := []Row{}
	times := map[int][]float64{}
	for _, e := range events {
		k := key{e.Strategy, e.Image, e.ClusterNodes}
		i, ok := at[k]
		if !ok {
			i = len(rows)
			at[k] = i
			rows = append(rows, Row{Strategy: e.Strategy, Bytes: e.TotalBytes, Layers: int(e.Layers), Hosts: e.ClusterNodes})
		}
		rows[i].Pulls++
		rows[i].Slowest = max(rows[i].Slowest, e.Pull)
		times[i] = append(times[i], e.Pull)
	}
	for i := range rows {
		rows[i].Median = costmodel.Quantile(times[i], 0.5)
	}
	return rows
}

// compareLazy sets each lazy start beside the fastest plain pull of the same image on as many hosts.
func compareLazy(rows []Row) (sentences []string) {
	for _, lazy := range rows {
		if lazy.Strategy != lazyStrategy {
			continue
		}
		plain := slices.DeleteFunc(slices.Clone(rows), func(r Row) bool {
			return strings.HasPrefix(r.Strategy, "muster-") || r.Bytes != lazy.Bytes || r.Layers != lazy.Layers || r.Hosts != lazy.Hosts
		})
		beside := "no plain pull was measured"
		if len(plain) > 0 {
			best := slices.MinFunc(plain, func(a, b Row) int { return cmp.Compare(a.Median, b.Median) })
			beside = fmt.Sprintf("%s took %s", best.Strategy, units.ExactSeconds(best.Median))
		}
		if lazy.Hosts > 1 {
			beside += ". Its nodes shared nothing, unlike those of a job"
		}
		if lazy.Bytes < float64(lazy.Layers)*image.WholeBelow {
			beside += ". Layers this small are fetched whole"
		}
		sentences = append(sentences, fmt.Sprintf("%s in %s on %s: a lazy start had its first output after %s; %s.",
			units.Bytes(lazy.Bytes), units.Count(lazy.Layers, "layer"), units.Count(lazy.Hosts, "node"), units.ExactSeconds(lazy.Median), beside))
	}
	return sentences
}

// staggered returns a warning if the nodes of a run did not pull at the same time, and otherwise "".
func staggered(events []costmodel.Event) string {
	for _, e := range events {
		if e.Start > max(1, e.Pull/2) {
			return fmt.Sprintf("In a run of %s, node %s began %s after the first, so the figures understate simultaneous pulls. "+
				"Repeat the study inside an allocation of all its nodes, with synchronized clocks and a new --output.", e.Strategy, e.Node, units.ExactSeconds(e.Start))
		}
	}
	return ""
}

// Print writes the results as text.
func (s *Study) Print(w io.Writer) {
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintln(tw, "STRATEGY\tBYTES\tLAYERS\tHOSTS\tPULLS\tMEDIAN\tSLOWEST")
	for _, r := range summarize(s.events) {
		fmt.Fprintf(tw, "%s\t%s\t%d\t%d\t%d\t%s\t%s\n",
			r.Strategy, units.Bytes(r.Bytes), r.Layers, r.Hosts, r.Pulls, units.ExactSeconds(r.Median), units.ExactSeconds(r.Slowest))
	}
	_ = tw.Flush()
	if text := compareLazy(summarize(s.events)); len(text) > 0 {
		fmt.Fprintf(w, "\n%s\n", strings.Join(text, "\n"))
	}
	if warning := staggered(s.events); warning != "" {
		fmt.Fprintf(w, "\n%s\n", warning)
	}
	fmt.Fprintf(w, "\n%s: %d events; charts: %s\n", s.eventsFile(), len(s.events), s.pageFile())
}

// A Preview is what a run would do.
type Preview struct {
	Images     []string `json:"images"`
	Strategies []string `json:"strategies"`
	Runs       int      `json:"runs"`
	Finished   int      `json:"finished_runs"` // which are not repeated
	Push       int64    `json:"push_bytes"`
	Pull       int64    `json:"pull_bytes"` // from the registry
}

// Preview adds up the pending runs.
func (s *Study) Preview() Preview {
	p := Preview{Runs: len(s.pending), Finished: s.finished, Images: []string{}, Strategies: []string{}}
	var listed, pushed, indexed *testImage
	for _, r := range s.pending {
		if r.image != listed {
			listed, p.Images = r.image, append(p.Images, r.image.ref)
		}
		if !slices.Contains(p.Strategies, r.strategy) {
			p.Strategies = append(p.Strategies, r.strategy)
		}
		if staged(r.strategy) { // a new image each time, which the registry sends once
			p.Push, p.Pull = p.Push+r.image.Bytes, p.Pull+r.image.Bytes
			continue
		}
		if r.strategy == lazyStrategy && r.image != indexed {
			indexed, p.Pull = r.image, p.Pull+r.image.Bytes
		}
		if p.Pull += r.image.Bytes * int64(r.hosts); r.image != pushed {
			pushed, p.Push = r.image, p.Push+r.image.Bytes
		}
	}
	return p
}

// Print writes the preview as text.
func (p Preview) Print(w io.Writer) {
	fmt.Fprintf(w, "%s would push %s and pull %s from the registry; %d are already done.\n",
		units.Count(p.Runs, "run"), units.Bytes(p.Push), units.Bytes(p.Pull), p.Finished)
	fmt.Fprintf(w, "strategies: %s\nimages:\n  %s\n", strings.Join(p.Strategies, ", "), strings.Join(p.Images, "\n  "))
}
