package reports

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/reports/kubejob"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/report"
	"github.com/muster-hpc/muster/ztoc"
)

// PrintList writes stages as a table, or with quiet only the names of their jobs.
func PrintList(w io.Writer, stages []control.Record, quiet bool) {
	var said []string
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	if !quiet && len(stages) > 0 {
		fmt.Fprintln(tw, "BEGAN\tJOB\tIMAGE\tNODES\tUID\tSTATE\tREADY AFTER")
	}
	for _, s := range stages {
		if quiet && !slices.Contains(said, s.Job) {
			said = append(said, s.Job)
			fmt.Fprintln(tw, s.Job)
		} else if !quiet {
			fmt.Fprintf(tw, "%s\t%s\t%s\t%d\t%d\t%s\t%.2f s\n", s.Began.Format(time.DateTime), s.Job, s.Image, len(s.Hosts), s.UID, s.State.Phase, readyAfter(s).Seconds())
		}
	}
	_ = tw.Flush()
}

// readyAfter leaves out the time before a job asked for its image.
func readyAfter(s control.Record) (took time.Duration) {
	waits := report.Waits(s)
	if len(waits) == 0 {
		return s.State.Took
	}
	var spans []ztoc.Range
	for _, w := range waits {
		spans = append(spans, ztoc.Range{Start: int64(w.Start), End: int64(w.End)})
	}
	for _, s := range interval.Union(spans) { // attempts may overlap
		took += time.Duration(s.Len())
	}
	return took
}

// A Verbosity is how much of a report is printed.
type Verbosity int

// The verbosities, each including the one before.
const (
	Headline Verbosity = iota
	Answer             // the cost, the causes and their remedies
	Detail             // bytes, and the times of each node
)

// Print writes reports as text.
func Print(w io.Writer, all []*report.Report, v Verbosity) {
	for i, s := range summarize(all, v != Answer) {
		if i > 0 {
			fmt.Fprintln(w)
		}
		if v != Headline {
			s.print(w)
		}
		for k, r := range s.Reports {
			if k > 0 {
				fmt.Fprintln(w)
			}
			printRecords(w, r, s.subject(), v)
		}
	}
	if v == Answer {
		fmt.Fprintln(w, "--detail shows the times and bytes of each node.")
	}
}

// shownHosts is how many hosts a report prints; of more, only so many that took longest.
const shownHosts = 24

// outcome says what became of a report's image.
func outcome(r *report.Report) string {
	hasNoImage := r.Digest == "" && r.Size == 0 && r.Ready > 0 && hasBytes(r)
	switch {
	case hasNoImage && elapsed(r) == 0: // only a note was recorded
		return "took a slower route"
	case hasNoImage:
		return fmt.Sprintf("kept %s waiting for %s", units.Count(r.Ready, "node"), units.ExactSeconds(elapsed(r)))
	}
	if r.Ready == 0 {
		return fmt.Sprintf("was not ready on any node %s after the first began", units.ExactSeconds(elapsed(r)))
	}
	state := string(r.Asked)
	if r.IsPull() {
		state = "pulled"
	}
	return fmt.Sprintf("was %s on %d of %d nodes %s after the first began", state, r.Ready, r.Nodes, units.ExactSeconds(elapsed(r)))
}

func printRecords(w io.Writer, r *report.Report, subject string, v Verbosity) {
	fmt.Fprintf(w, "job %s: %s %s, %s\n", nameOf(r), r.Image, outcome(r), r.Began.Format(time.DateTime))
	if v == Headline {
		return
	}
	for _, text := range []string{waitingCost(r), readCost(r), totalCost(r, subject), overlap(r)} {
		if text != "" {
			fmt.Fprintf(w, "  %s\n", text)
		}
	}
	for _, d := range r.Delays {
		fmt.Fprintf(w, "  slow start: %s\n    remedy: %s\n", delay(d), d.Remedy)
	}
	printProblems(w, r)
	if v == Detail {
		printTotals(w, r)
		printHosts(w, r)
	}
}

// elapsed is the time until the last node was ready or, if none was, until the last one stopped waiting.
func elapsed(r *report.Report) (seconds float64) {
	seconds = r.Makespan
	for _, h := range r.Hosts {
		switch {
		case r.Ready == 0:
			seconds = max(seconds, h.Start+h.Took)
		case h.Took > 0: // the makespan leaves out a pause between the mount and a step's wait
			seconds = max(seconds, h.Phases[string(r.Asked)])
		}
	}
	return seconds
}

// overlap says why a stage has cost less than it has waited, or returns "".
func overlap(r *report.Report) string {
	if r.Overlap < 0.5 {
		return ""
	}
	return fmt.Sprintf("Another %.1f node-seconds count for other stages or jobs that waited on the same nodes at the same time.", r.Overlap)
}

// nameOf adds the ID by which users know a member of an array or a batch.
func nameOf(r *report.Report) string {
	if strings.HasSuffix(r.Job, r.Member) {
		return r.Job
	}
	return r.Job + " (" + r.Member + ")"
}

func delay(d report.Delay) string {
	if d.Kind == report.CauseUnknown {
		return units.ExactSeconds(d.Seconds) + " " + d.Cause
	}
	return units.ExactSeconds(d.Seconds) + " because " + d.Cause
}

// totalCost gives all of a stage's waiting, or "" if that is hardly more than its start.
func totalCost(r *report.Report, subject string) string {
	switch {
	case r.EarlierRuns >= 0.05:
		return fmt.Sprintf("In all, %s waited %s, %.1f of them in earlier runs or in steps on other nodes.", subject, group{r}.waiting(), r.EarlierRuns)
	case r.Waiting-r.NodeSeconds >= 0.05 && readCost(r) == "":
		return fmt.Sprintf("In all, %s waited %s, including short waits in reads.", subject, group{r}.waiting())
	case r.Waiting-r.NodeSeconds >= 0.05:
		return fmt.Sprintf("In all, %s waited %s.", subject, group{r}.waiting())
	}
	return ""
}

func waitingCost(r *report.Report) string {
	var total, idle string
	if m := r.Money; m != nil {
		total, idle = fmt.Sprintf(" (%s at $%g per node-hour)", units.Dollars(m.Total), m.PerHour), " ("+units.Dollars(m.Idle)+")"
	}
	return fmt.Sprintf("The start took %.1f node-seconds%s. Nodes spent %.1f of them%s waiting for others.", r.NodeSeconds, total, r.Idle, idle)
}

// readCost describes how long reads waited. It returns "" if they waited less than a second, the resolution of the records.
func readCost(r *report.Report) string {
	if r.Reads == nil || r.Reads.Seconds < 1 {
		return ""
	}
	cost := ""
	if r.Money != nil {
		cost = " (" + units.Dollars(r.Money.Reads) + ")"
	}
	return fmt.Sprintf("After the mount, reads waited %.1f node-seconds%s for the %s, longest on node %s (%s).",
		r.Reads.NodeSeconds, cost, r.Reads.Source, r.Reads.Host, units.ExactSeconds(r.Reads.Seconds))
}

func printTotals(w io.Writer, r *report.Report) {
	fmt.Fprintf(w, "\n  last node began %s after the first; ", units.ExactSeconds(r.StartSkew))
	if r.Ready > 0 {
		fmt.Fprintf(w, "median node took %s, slowest ÷ median %.2f; ", units.ExactSeconds(r.Median), r.Ratio)
	}
	fmt.Fprintln(w, clocks(r))
	if r.Size > 0 {
		share := float64(r.Bytes.Origin) / float64(r.Size)
		fmt.Fprintf(w, "  image %s in %s, for each node; %.2f times from the %s in %d requests, %s from other nodes, %s cached\n",
			units.Bytes(r.Size), units.Count(r.Layers, "layer"), share, render.OriginOf(r.Image), r.Bytes.OriginRequests, units.Bytes(r.Bytes.Peer), units.Bytes(r.Bytes.Store))
	}
	if r.SeedBytes > 0 {
		fmt.Fprintf(w, "  seeds outside the job fetched %s from the %s; the table counts that under PEERS\n", units.Bytes(r.SeedBytes), render.OriginOf(r.Image))
	}
	if r.Reuse != nil {
		fmt.Fprintf(w, "  %s\n", reuseNote(r))
	}
	if r.Prologs > 0 {
		fmt.Fprintf(w, "  the job's prologs took %.1f node-seconds\n", r.Prologs)
	}
}

func printHosts(w io.Writer, r *report.Report) {
	hosts := r.Hosts
	if len(hosts) > shownHosts {
		hosts = r.SlowestHosts(shownHosts)
		fmt.Fprintf(w, "\nThe %d nodes that took longest, of %d (--json and --html have all):\n", shownHosts, len(r.Hosts))
	} else {
		fmt.Fprintln(w)
	}
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	prolog := ""
	if r.Prologs > 0 {
		prolog = "\tPROLOG"
	}
	fmt.Fprintf(tw, "  NODE%s\tSTART\t%s\tORIGIN\tPEERS\tCACHED\tSENT\n", prolog, strings.ToUpper(strings.Join(phases(r), "\t")))
	for _, h := range hosts {
		fmt.Fprintf(tw, "  %s", h.Host)
		if h.Prolog != nil {
			fmt.Fprintf(tw, "\t%s", prologTimes(h.Prolog))
		} else if prolog != "" {
			fmt.Fprint(tw, "\t-")
		}
		fmt.Fprintf(tw, "\t%.2f", h.Start)
		for _, p := range phases(r) {
			if t, ok := reached(h, p); ok {
				fmt.Fprintf(tw, "\t%.2f", t)
			} else {
				fmt.Fprint(tw, "\t-")
			}
		}
		fmt.Fprintf(tw, "\t%s\n", strings.Join(sources(r, h), "\t"))
	}
	_ = tw.Flush()
	fmt.Fprintln(w, "  (seconds after the first node began; - is not reached, or not seen)")
}

// prologTimes says when a prolog ran. The first one begins just before zero, which must not be shown as -0.00.
func prologTimes(p *report.Prolog) string {
	return strings.ReplaceAll(fmt.Sprintf("%.2f to %.2f", p.Began, p.Ended), "-0.00", "0.00")
}

// printProblems writes the nodes that failed, did not report or were slow, and the notes.
func printProblems(w io.Writer, r *report.Report) {
	var lines []string
	for _, h := range r.Hosts {
		if h.Error != "" {
			lines = append(lines, h.Host+": "+strings.ReplaceAll(h.Error, "\n", "; "))
		}
	}
	printSome(w, lines)
	lines = nil
	for _, s := range r.Silent {
		lines = append(lines, s.Host+" did not report: "+s.Why)
	}
	printSome(w, lines)
	lines = nil
	for _, s := range r.Slow {
		why := s.Why
		if s.Cause != report.CauseUnknown {
			why = fmt.Sprintf("%s: %s", s.Cause, why)
		}
		lines = append(lines, fmt.Sprintf("slow: %s, %.2f times the median, %s more: %s%s\n    remedy: %s",
			s.Host, s.Factor, units.ExactSeconds(s.More), why, before(r, s), s.Remedy))
	}
	printSome(w, lines)
	printSome(w, r.Notes)
}

// reuseNote says what a report's hosts took from earlier versions.
func reuseNote(r *report.Report) string {
	u := r.Reuse
	s := fmt.Sprintf("%s of the image was reused from an earlier version, on %d of %d nodes", units.Bytes(u.Bytes/int64(u.Hosts)), u.Hosts, r.Nodes)
	if u.Local > 0 {
		s += fmt.Sprintf("; after %s every file was local on %d, which no longer needed the %s", units.ExactSeconds(u.After), u.Local, render.OriginOf(r.Image))
	}
	return s
}

// hasBytes is false for a Kubernetes Job of which no agent has a record.
func hasBytes(r *report.Report) bool { return r.Asked != kubejob.Running || r.Size > 0 }

// sources are the byte columns of a host.
func sources(r *report.Report, h report.Host) []string {
	if r.Asked == kubejob.Running && h.Bytes == (report.Sources{}) {
		return []string{"-", "-", "-", "-"}
	}
	return []string{units.Bytes(h.Bytes.Origin), units.Bytes(h.Bytes.Peer), units.Bytes(h.Bytes.Store), units.Bytes(h.Bytes.Sent)}
}

// clocks says how exactly the hosts' times compare.
func clocks(r *report.Report) string {
	if r.Asked == kubejob.Running {
		return "pod times are whole seconds, and clocks are not aligned"
	}
	if r.ClockUnknown == len(r.Hosts) {
		return "clocks are not aligned"
	}
	s := fmt.Sprintf("clocks aligned within %.1f ms", 1000*r.ClockBound)
	if r.ClockUnknown > 0 {
		s += fmt.Sprintf(" (not aligned on %s that rebooted or went down)", units.Count(r.ClockUnknown, "node"))
	}
	return s
}

// phases are the time columns of a report's table of hosts.
func phases(r *report.Report) []string {
	if r.Asked == kubejob.Running {
		return append(slices.Clone(report.Phases), string(kubejob.Running))
	}
	if r.Reuse != nil {
		return slices.Insert(slices.Clone(report.Phases), slices.Index(report.Phases, string(control.Complete)), report.PhaseLocal)
	}
	return report.Phases
}

// reached returns a host's value in such a column.
func reached(h report.Host, phase string) (seconds float64, ok bool) {
	if phase == string(kubejob.Running) {
		return h.Start + h.Took, h.Error == ""
	}
	seconds, ok = h.Phases[phase]
	return seconds, ok
}

// printSome prints as many lines as hosts are shown.
func printSome(w io.Writer, lines []string) {
	for i, l := range lines {
		if i == shownHosts {
			fmt.Fprintf(w, "  and %d more\n", len(lines)-i)
			return
		}
		fmt.Fprintln(w, "  "+l)
	}
}

// before says how a slow host was in earlier stages.
func before(r *report.Report, s report.Slow) string {
	for _, h := range r.Hosts {
		if e := h.Earlier; h.Host == s.Host && e != nil {
			return fmt.Sprintf("; slow in %d of %d earlier stages (median factor %.2f)", e.Slow, e.Stages, e.Factor)
		}
	}
	return ""
}
