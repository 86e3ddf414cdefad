package reports

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/report"
)

// shownMembers is how many members of an array or a batch are listed.
const shownMembers = 5

// shownStages is how many stages of a job or a member are shown, such as the commands of a loop.
const shownStages = 5

// labelMembers marks the reports of a Flux batch, or those of a Slurm array's task or a heterogeneous job's component, given as in
// 4711_2 or 4711+1. Components are no members, because each is shown in full.
func labelMembers(all []*report.Report, task string) {
	hasSteps := slices.ContainsFunc(all, func(r *report.Report) bool { return r.Step != "" || strings.Contains(r.Job, ".") })
	for _, r := range all {
		id, isFlux := strings.CutPrefix(r.Job, "flux-")
		batch, inner, _ := strings.Cut(id, ".")
		if array, _, isTask := strings.Cut(task, "_"); isTask {
			r.PartOf, r.Member = array, task
		} else if whole, _, isComponent := strings.Cut(task, "+"); isComponent {
			r.PartOf = whole
		} else if isFlux && hasSteps {
			r.PartOf, r.Member = batch, cmp.Or(inner, r.Step, batch)
		}
	}
}

// A group is the reports of one job, array or batch.
type group []*report.Report

// groupBy keeps the order in which the keys first occur.
func groupBy(all []*report.Report, key func(*report.Report) string) (groups []group) {
	index := map[string]int{}
	for _, r := range all {
		i, ok := index[key(r)]
		if !ok {
			i, index[key(r)], groups = len(groups), len(groups), append(groups, nil)
		}
		groups[i] = append(groups[i], r)
	}
	return groups
}

func jobOf(r *report.Report) string { return cmp.Or(r.PartOf, r.Job) }

// members returns the group's members, slowest first.
func (g group) members() []group {
	members := groupBy(g, func(r *report.Report) string { return r.Member })
	slices.SortStableFunc(members, func(a, b group) int { return cmp.Compare(b.longestWait(), a.longestWait()) })
	return members
}

// mostNotable returns so many reports in their order: those that have failed, and then those that waited longest.
func (g group) mostNotable(count int) group {
	ranked := slices.Clone(g)
	slices.SortStableFunc(ranked, func(a, b *report.Report) int {
		return cmp.Or(cmp.Compare(min(b.Failed, 1), min(a.Failed, 1)), cmp.Compare(b.Waiting, a.Waiting))
	})
	ranked = ranked[:min(count, len(ranked))]
	return slices.DeleteFunc(slices.Clone(g), func(r *report.Report) bool { return !slices.Contains(ranked, r) })
}

// longestWait adds up, for each stage, the seconds of the node that waited longest.
func (g group) longestWait() (seconds float64) {
	for _, r := range g {
		var longest float64
		for _, h := range r.Hosts {
			longest = max(longest, h.StartWait+h.ReadWait)
		}
		seconds += longest + r.EarlierRuns/float64(max(r.Nodes, 1))
	}
	return seconds
}

func (g group) hasFailed() bool {
	return slices.ContainsFunc(g, func(r *report.Report) bool { return r.Failed > 0 })
}

// waiting gives the group's node-seconds and their cost.
func (g group) waiting() string {
	var seconds, dollars float64
	for _, r := range g {
		seconds += r.Waiting
		dollars += cmp.Or(r.Money, &report.Money{}).Waiting
	}
	if g[0].Money == nil {
		return fmt.Sprintf("%.1f node-seconds", seconds)
	}
	return fmt.Sprintf("%.1f node-seconds (%s)", seconds, units.Dollars(dollars))
}

// repeatedDownloads returns a sentence, after a blank, for each image of which the stages have taken well over one copy together. No single
// stage can know that.
func (g group) repeatedDownloads() (sentences string) {
	const noticeable, minExtra = 1.25, 4 << 20
	for _, same := range groupBy(g, func(r *report.Report) string { return cmp.Or(r.Digest, r.Image) }) {
		var taken, size int64
		for _, r := range same {
			taken, size = taken+r.Bytes.Origin, max(size, r.Size)
		}
		if size > 0 && taken-size >= minExtra && float64(taken) >= noticeable*float64(size) {
			sentences += fmt.Sprintf(" Together they read %.1f copies of %s from its source; %s.",
				float64(taken)/float64(size), same[0].Image, againstCopies(same[0].Image))
		}
	}
	return sentences
}

// againstCopies is the remedy for several copies of an image with a canonical name.
func againstCopies(image string) string {
	isPath := strings.HasPrefix(image, "/") || strings.HasPrefix(image, "large-files:")
	isTar := isPath && strings.HasSuffix(image, ".tar")
	switch {
	case isTar || strings.Contains(image, "-archive:/"):
		return "separate jobs do not share an archive, so convert it once with 'muster pull', and start the SIF"
	case isPath:
		return "to avoid that, have agents stage it before the job"
	}
	return "to avoid that, have agents stage it before the job, or pull it once and start the SIF"
}

// A summary introduces the reports of a job that has several.
type summary struct {
	Total   string   // empty for a single report
	Slowest []string // one line for each of the slowest members
	Notes   []string // those that only the other reports have
	Reports group    // those that are shown in full
}

// subject says what one of the reports covers.
func (s summary) subject() string {
	if s.Total == "" {
		return "the job"
	}
	return "this stage"
}

// summarize returns a summary for each job. Unless every report is wanted, an array or a batch keeps only its slowest member's.
func summarize(all []*report.Report, everyReport bool) (summaries []summary) {
	for _, g := range groupBy(all, jobOf) {
		s, members := summary{Reports: g}, g.members()
		switch {
		case len(members) > 1:
			failed := slices.DeleteFunc(slices.Clone(members), func(m group) bool { return !m.hasFailed() })
			median := (members[(len(members)-1)/2].longestWait() + members[len(members)/2].longestWait()) / 2
			s.Total = fmt.Sprintf("Job %s waited %s in %d members, of which %d failed to get the image. The median member waited %s.",
				jobOf(g[0]), g.waiting(), len(members), len(failed), units.ExactSeconds(median))
			if slices.ContainsFunc(g, (*report.Report).IsAgentless) {
				s.Total += " Without agents, members that started or failed quickly on one node have no record, and are left out."
			}
			for _, m := range members[:min(len(members), shownMembers)] {
				s.Slowest = append(s.Slowest, m.describeMember())
			}
			for _, m := range failed[:min(len(failed), shownMembers)] { // a member that fails at once is not among the slowest
				if line := m.describeMember(); !slices.Contains(s.Slowest, line) {
					s.Slowest = append(s.Slowest, line)
				}
			}
		case len(g) > 1:
			name := g[0].Job
			if slices.ContainsFunc(g, func(r *report.Report) bool { return r.Job != name }) { // components of a heterogeneous job
				name = jobOf(g[0])
			}
			s.Total = fmt.Sprintf("Job %s waited %s in %d stages.", name, g.waiting(), len(g))
		}
		if s.Total != "" {
			s.Total += g.repeatedDownloads()
		}
		if !everyReport {
			s.Reports = members[0].mostNotable(shownStages)
		}
		if omitted := len(members[0]) - len(s.Reports); omitted > 0 {
			s.Total += fmt.Sprintf(" Only --detail shows %s.", units.Count(omitted, "further stage"))
		}
		s.takeNotes(g)
		summaries = append(summaries, s)
	}
	return summaries
}

// takeNotes makes the summary show each note of a job once per image, including those of the reports that it leaves out.
func (s *summary) takeNotes(job group) {
	seen := map[[2]string]bool{}
	unseen := func(r *report.Report) (notes []string) {
		for _, note := range r.Notes {
			if key := [2]string{r.Image, note}; !seen[key] {
				seen[key], notes = true, append(notes, note)
			}
		}
		return notes
	}
	s.Reports = slices.Clone(s.Reports)
	for i, r := range s.Reports {
		shown := *r
		shown.Notes = unseen(r)
		s.Reports[i] = &shown
	}
	for _, r := range job {
		s.Notes = append(s.Notes, unseen(r)...)
	}
}

func (g group) describeMember() string {
	text := fmt.Sprintf("%s: %s", g[0].Member, units.ExactSeconds(g.longestWait()))
	if g.hasFailed() {
		text += ", failed"
	}
	return text
}

func (s summary) print(w io.Writer) {
	if s.Total == "" {
		return
	}
	fmt.Fprintln(w, s.Total)
	if len(s.Slowest) > 0 {
		fmt.Fprintf(w, "Slowest members:\n  %s\n", strings.Join(s.Slowest, "\n  "))
	}
	if len(s.Notes) > 0 {
		fmt.Fprintln(w, "Further notes:")
		printSome(w, s.Notes)
	}
	fmt.Fprintln(w)
}
