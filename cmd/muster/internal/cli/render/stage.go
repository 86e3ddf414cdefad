package render

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
)

// OriginOf names the kind of place that an image is read from.
func OriginOf(image string) string {
	switch ref, _ := origin.ParseReference(image); {
	case ref.URL != "":
		return "web server"
	case ref.IsLocal():
		return "file system"
	}
	return "registry"
}

// StageReport prints the outcome of staging: one line if quiet, otherwise also a row per node. The first failed
// node's error is left to the caller, and no other is repeated.
func StageReport(w io.Writer, r *control.Report, quiet bool) {
	state := string(r.Ready)
	isMounted := slices.ContainsFunc(r.Hosts, func(h control.HostState) bool { return h.Mount != "" })
	if r.Ready == control.Mounted && !isMounted && r.Failed < len(r.Hosts) { // as with --no-mount
		state = "ready to be mounted"
	}
	fmt.Fprintf(w, "%s is %s on %d of %d hosts after %.2f s (job %s)\n",
		r.Image, state, len(r.Hosts)-r.Failed, len(r.Hosts), r.Makespan.Seconds(), r.Job)
	if quiet {
		return
	}
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintln(tw, "  HOST\tTIME\tORIGIN\tPEER\tSTORE\tFORWARDED\tMOUNT")
	firstWith := map[string]string{} // node by error
	for _, h := range r.Hosts {
		where := h.Mount
		switch first, seen := firstWith[h.Error]; {
		case h.Error == "":
		case seen:
			where = "failed, like " + first
		case len(firstWith) == 0:
			where, firstWith[h.Error] = "failed", h.Host
		default:
			where, firstWith[h.Error] = "failed: "+h.Error, h.Host
		}
		fmt.Fprintf(tw, "  %s\t%.2f s\t%s\t%s\t%s\t%s\t%s\n", h.Host, h.Took.Seconds(),
			Bytes(h.Bytes.Origin), Bytes(h.Bytes.Peer), Bytes(h.Bytes.Store), Bytes(h.Sent), where)
	}
	_ = tw.Flush()
	if r.Size == 0 { // the image was not resolved
		return
	}
	share := 0.0
	if r.Size > 0 {
		share = float64(r.Bytes.Origin) / float64(r.Size)
	}
	fmt.Fprintf(w, "  image %s, fetched %.2f times from the %s in %d requests; slowest/median %.2f\n",
		Bytes(r.Size), share, OriginOf(r.Image), r.Bytes.OriginRequests, r.Ratio)
	if i := slices.IndexFunc(r.Hosts, func(h control.HostState) bool { return h.Reused > 0 }); i >= 0 {
		fmt.Fprintf(w, "  %s of it is reused from an earlier version\n", Bytes(r.Hosts[i].Reused))
	}
	if i := slices.IndexFunc(r.Hosts, func(h control.HostState) bool { return h.Start != "" }); i >= 0 {
		fmt.Fprintln(w, startupNotes[r.Hosts[i].Start])
	}
	for _, h := range r.Hosts {
		for _, l := range h.Late {
			fmt.Fprintf(w, "  %s failed over from %s after %.1f s: %s\n", h.Host, l.Host, l.Waited.Seconds(), l.Why)
		}
	}
}

var startupNotes = map[string]string{
	control.StartProfile: "  startup working set: recorded by earlier runs, and fetched first (profile)",
	control.StartGuess:   "  startup working set: not recorded yet, inferred from the image's command (guess)",
}

// StageProgress summarizes the events of a staging operation in a status line.
type StageProgress struct {
	*Progress
	name   string
	states map[string]control.HostState
}

// NewStageProgress starts a status line for the named image.
func NewStageProgress(w io.Writer, name string) *StageProgress {
	return &StageProgress{NewProgress(w), name, map[string]control.HostState{}}
}

// Observe records an event and updates the line.
func (s *StageProgress) Observe(e control.StageEvent) {
	for _, h := range e.Hosts {
		s.states[h.Host] = h
	}
	s.Update(s.line)
}

// done is the fraction of bytes present, over all nodes.
func (s *StageProgress) done() float64 {
	var total, present int64
	for _, h := range s.states {
		total += h.Total
		present += h.Present
	}
	if total == 0 {
		return 0
	}
	return float64(present) / float64(total)
}

// line counts the nodes in each phase and names the one furthest behind.
func (s *StageProgress) line(elapsed time.Duration, terminal bool) string {
	count := map[string]int{}
	last, least := "", 2.0
	for name, h := range s.states {
		count[h.Phase]++
		if p := float64(h.Present) / float64(max(h.Total, 1)); !h.Done() && p < least {
			last, least = name, p
		}
	}
	var parts []string
	for phase, n := range count {
		parts = append(parts, fmt.Sprintf("%d %s", n, phase))
	}
	slices.Sort(parts)
	text := fmt.Sprintf("%s: %.0f%%, hosts: %s, %.0f s", s.name, 100*s.done(), strings.Join(parts, ", "), elapsed.Seconds())
	if last != "" {
		text += ", last " + last
	}
	if terminal {
		return Bar(s.done(), barCells) + " " + text
	}
	return text
}
