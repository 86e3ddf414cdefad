package estimate

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/costmodel"
)

// manualTerms rewords the descriptions of strategies for text. JSON keeps them as they were released.
var manualTerms = strings.NewReplacer("host", "node", "start-up set", "startup working set", "pre-staged", "prestaged")

// Headline states the conclusion.
func (r *Result) Headline() string {
	plain, first := r.Summary[0], r.Summary[1]
	subject := "Starting on " + units.Count(r.Hosts, "node")
	if r.runs > 1 {
		subject = fmt.Sprintf("Starting %d times on %s", r.runs, units.Count(r.Hosts, "node"))
	}
	without, with := "with plain pulls", "with muster's first pull"
	if !r.plainPulls {
		without, with = "without muster", "in the first job with it"
	}
	if units.Dollars(plain.Cost) == units.Dollars(0) {
		return fmt.Sprintf("%s takes about %s %s and %s %s.", subject, units.Seconds(plain.Seconds), without, units.Seconds(first.Seconds), with)
	}
	return fmt.Sprintf("%s costs about %s %s and %s %s.", subject, units.RoundDollars(plain.Cost), without, units.RoundDollars(first.Cost), with)
}

// leading returns the outcomes of the summary that apply.
func (r *Result) leading() (all []costmodel.Outcome) {
	for _, s := range r.Summary {
		if r.applies(s.Strategy) {
			all = append(all, r.Outcome(s.Strategy))
		}
	}
	return all
}

// summaryTable returns outcomes as rows of text, header first. Columns without data are left out.
func (r *Result) summaryTable(all []costmodel.Outcome) [][]string {
	rows := [][]string{{"start", "wait", "cost", "share of run", "pull s per node-hour"}}
	for _, o := range all {
		s := r.startOf(o)
		cost := costmodel.Range{Low: o.Cost.Low + o.EgressCost.Low, Mid: s.Cost, High: o.Cost.High + o.EgressCost.High}
		rows = append(rows, []string{
			manualTerms.Replace(o.Label), withRange(o.Slowest.Range, units.Seconds), withRange(cost, units.RoundDollars),
			fmt.Sprintf("%s %% of %s", units.Round(100*s.Share), units.Seconds(r.RunTime)), units.Round(s.PerNodeHour),
		})
	}
	for i := range rows {
		if r.RunTime == 0 {
			rows[i] = rows[i][:3]
		}
		if r.Summary[0].Cost == 0 {
			rows[i] = slices.Delete(rows[i], 2, 3)
		}
	}
	return rows
}

// withRange writes an estimated value, followed by its range unless that is too narrow to show.
func withRange(r costmodel.Range, format func(float64) string) string {
	if format(r.Low) == format(r.High) {
		return format(r.Mid)
	}
	return fmt.Sprintf("%s (%s to %s)", format(r.Mid), format(r.Low), format(r.High))
}

// applies reports whether a strategy is worth showing. A job that pulls nothing has no use for mirrors or indexes.
func (r *Result) applies(strategy string) bool {
	withoutPulls := []string{costmodel.StrategyRegistry, costmodel.StrategyFirst, costmodel.StrategyKnown, costmodel.StrategyAgain}
	return r.pulls || slices.Contains(withoutPulls, strategy)
}

// Caveats are the error of the estimate and its notes.
func (r *Result) Caveats() []string {
	a, text := r.Accuracy, "The error of this estimate has not been measured."
	if a.All.N > 0 && r.plainPulls {
		text = fmt.Sprintf("Error of the plain pull's median node on %d held-out runs, as median (P90):", a.All.N)
		names := []string{"images seen before", "images never seen", "from size and registry only", "slowest node"}
		for i, s := range []costmodel.Score{a.Seen, a.Unseen, a.SizeOnly, a.Slowest} {
			if s.N > 0 {
				text += fmt.Sprintf(" %s %.0f %% (%.0f %%);", names[i], 100*s.MdAPE, 100*s.P90)
			}
		}
		text = strings.TrimSuffix(text, ";") + "."
	}
	return append([]string{text}, r.Notes...)
}

// Ranked lists the plain pull, then the other strategies from slowest to fastest, in the manual's terms.
func (r *Result) Ranked() []costmodel.Outcome {
	all := slices.DeleteFunc(slices.Clone(r.Strategies), func(o costmodel.Outcome) bool { return !r.applies(o.Name) })
	for i, o := range all {
		all[i].Label, all[i].How, all[i].Preparation = manualTerms.Replace(o.Label), manualTerms.Replace(o.How), manualTerms.Replace(o.Preparation)
	}
	slices.SortStableFunc(all[1:], func(a, b costmodel.Outcome) int { return cmp.Compare(b.Slowest.Mid, a.Slowest.Mid) })
	return all
}

func totalEgress(o costmodel.Outcome) float64 { return o.Egress.Mid + o.Background }

// PrintSummary writes the conclusion, what to do about it, and its caveats.
func (r *Result) PrintSummary(w io.Writer) {
	r.printConclusion(w)
	fmt.Fprintf(w, "\n%s\n%s\n\n", r.advice(), strings.Join(r.Caveats(), "\n"))
}

func (r *Result) printConclusion(w io.Writer) {
	tw, rows := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0), r.summaryTable(r.leading())
	fmt.Fprintf(tw, "%s\n\n  %s\n", r.Headline(), strings.ToUpper(strings.Join(rows[0], "\t")))
	for _, row := range rows[1:] {
		fmt.Fprintln(tw, "  "+strings.Join(row, "\t"))
	}
	_ = tw.Flush()
}

// PrintAnswer writes the conclusion, what to do about it, and what it rests on.
func (r *Result) PrintAnswer(w io.Writer) {
	r.printConclusion(w)
	fmt.Fprintf(w, "\n%s\n", strings.Join(append([]string{r.advice()}, r.Notes...), "\n"))
	r.printSavings(w)
	fmt.Fprintln(w, "--detail shows the error of this estimate, other strategies and all parameters.")
}

// advice names what shortens the wait by a tenth or more.
func (r *Result) advice() string {
	plain, first, indexed := r.Summary[0].Seconds, r.Summary[1].Seconds, r.Summary[2].Seconds
	later := r.Summary[len(r.Summary)-1].Seconds
	indexHelps := r.pulls && indexed < 0.9*min(plain, first)
	locationHelps := r.pulls && later < 0.9*min(plain, first)
	switch {
	case indexHelps && r.allIndexed():
		return "Start the job with muster. It needs no preparation, because the index exists already."
	case !indexHelps && locationHelps && r.Indexes.HasLocation:
		return "Start the job with muster. Later starts on new nodes use the index and the profile that the first leaves in index.location."
	case indexHelps && first >= plain:
		return "muster helps only if the image has an index. If 'muster preflight IMAGE' finds none, run 'muster index push IMAGE'."
	case indexHelps:
		return "Start the job with muster. If 'muster preflight IMAGE' finds no index, first run 'muster index push IMAGE'."
	case locationHelps && r.allIndexed():
		return "Start the job with muster. If its index has a startup profile, the last row applies; otherwise push the index again after a typical run."
	case locationHelps:
		return "Start the job with muster. Set index.location, so that later starts on new nodes use the index and the profile of the first."
	case first < 0.9*plain:
		return "Start the job with muster. It needs no preparation."
	case first >= plain:
		return "This job's first start would gain nothing from muster."
	}
	return "muster would hardly shorten the first start."
}

func (r *Result) allIndexed() bool {
	lacksIndex := func(ref string) bool { return repositoryOf(ref) == "" || !r.Indexes.Exist(ref) }
	return r.Indexes.Surveyed || r.Indexes.Exist != nil && len(r.refs) > 0 && !slices.ContainsFunc(r.refs, lacksIndex)
}

func (r *Result) printSavings(w io.Writer) {
	if text := r.LayerSharing(); text != "" {
		fmt.Fprintf(w, "\n%s\n", text)
	}
	if r.Files != nil {
		fmt.Fprintln(w, r.Files)
	}
}

// Print writes the whole estimate as text.
func (r *Result) Print(w io.Writer) {
	r.PrintSummary(w)
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintf(w, "%s, %s\n\n", units.Count(r.Hosts, "node"), r.Pulls())
	fmt.Fprintln(tw, "IMAGE\tSIZE\tLAYERS\tNEW BYTES\tNEW LAYERS")
	for i, s := range r.Images {
		if i == 12 && len(r.Images) > 14 {
			fmt.Fprintf(tw, "and %d more\n", len(r.Images)-i)
			break
		}
		fmt.Fprintf(tw, "%s\t%s\t%d\t%s\t%d\n", s.Image, units.Bytes(s.Bytes), s.Layers, units.Bytes(s.NewBytes), s.NewLayer)
	}
	_ = tw.Flush()
	fmt.Fprintln(w)
	fmt.Fprintln(tw, "STRATEGY\tMEDIAN NODE\tSLOWEST NODE\tINTERVAL\tMAIN CAUSE\tNODE-HOURS\tCOST\tINTERVAL\tFROM REGISTRY\tCOST")
	for _, o := range r.Ranked() {
		fmt.Fprintf(tw, "%s\t%s\t%s\t%s to %s\t%s\t%s\t%s\t%s to %s\t%s\t%s\n", o.Label, units.Seconds(o.Median.Mid), units.Seconds(o.Slowest.Mid), units.Seconds(o.Slowest.Low), units.Seconds(o.Slowest.High),
			o.Slowest.Main, units.Figure(o.NodeHours.Mid), units.RoundDollars(o.Cost.Mid), units.RoundDollars(o.Cost.Low), units.RoundDollars(o.Cost.High), units.Bytes(totalEgress(o)), units.RoundDollars(o.EgressCost.Mid))
	}
	_ = tw.Flush()
	fmt.Fprintln(w, "\nA job starts when its last node does: all nodes wait for the slowest. Preparation that is not counted:")
	for _, o := range r.Ranked() {
		if o.Preparation != "" {
			fmt.Fprintf(w, "  %s: %s\n", o.Label, o.Preparation)
		}
	}
	r.printSavings(w)
	fmt.Fprintln(w)
	fmt.Fprintln(tw, "PARAMETER\tLOW\tMIDDLE\tHIGH\tUNIT\tORIGIN\tNOTE")
	for _, p := range r.Parameters {
		fmt.Fprintf(tw, "%s\t%s\t%s\t%s\t%s\t%s\t%s\n", p.Name, amount(p.Low, p.Unit), amount(p.Mid, p.Unit), amount(p.High, p.Unit), shownUnit(p.Unit), p.Origin, p.Note)
	}
	_ = tw.Flush()
}

// LayerSharing says what shared layers save, or returns "" for a single pull.
func (r *Result) LayerSharing() string {
	s := r.Sharing
	if s.Images < 2 {
		return ""
	}
	text := fmt.Sprintf("Sharing of layers between the %d pulls: %s per node, %s if nothing were shared, %s at best.",
		s.Images, units.Bytes(s.Shared), units.Bytes(s.Unshared), units.Bytes(s.Best))
	if s.Shared == s.Unshared {
		return text
	}
	saving := func(low, high, lowCost, highCost float64) string {
		time := interval(fmt.Sprintf("%.1f", low), fmt.Sprintf("%.1f", high)) + " s"
		if s.HourlyPrice == 0 {
			return time
		}
		return time + " and " + interval(units.Cents(lowCost), units.Cents(highCost))
	}
	text += fmt.Sprintf("\nIt saves %s at this estimate's rate; %s at the study's median of %.1f MB/s.",
		saving(s.SavedGiven.Low, s.SavedGiven.High, s.SavedCost.Low, s.SavedCost.High),
		saving(s.SavedStudy, s.SavedStudy, s.StudyCost, s.StudyCost), s.StudyRate/1e6)
	if s.HourlyPrice > 0 {
		text += fmt.Sprintf(" All nodes cost %s per hour.", units.Cents(s.HourlyPrice))
	}
	return text
}

func interval(low, high string) string {
	if low == high {
		return low
	}
	return low + " to " + high
}

// Pulls says how many images the hosts pull.
func (r *Result) Pulls() string {
	if !r.pulls {
		return units.Count(len(r.Images), "start") + " from the shared file system"
	}
	if len(r.Images) == 1 {
		return "1 pull"
	}
	return fmt.Sprintf("%d pulls one after another", len(r.Images))
}
