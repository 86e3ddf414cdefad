package render

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// Status prints the state of one agent and its jobs.
func Status(w io.Writer, s control.Status) {
	state := "up " + s.Up.Round(time.Second).String()
	if s.Draining {
		state = "draining"
	}
	fmt.Fprintf(w, "%s: muster %s, %s; cache %s, %s of %s; %d peers; these jobs: from registries %s, from peers %s, forwarded %s\n",
		s.Host, s.Version, state, s.Store.Dir, Bytes(s.Store.Used), Bytes(s.Store.Quota), max(0, len(s.Peers)-1),
		Bytes(s.Bytes.Origin), Bytes(s.Bytes.Peer), Bytes(s.Sent))
	if n := s.Node; n != nil {
		fmt.Fprintf(w, "since startup, for all jobs and the mirror: from registries %s, from peers %s, forwarded %s\n",
			Bytes(n.FromRegistries), Bytes(n.FromPeers), Bytes(n.Sent))
		for _, problem := range n.Problems {
			fmt.Fprintln(w, "problem:", problem)
		}
	}
	if len(s.Jobs) == 0 {
		return
	}
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintln(tw, "JOB\tIMAGE\tSTATE\tREADY\tHERE\tHOSTS\tUID\tMOUNT")
	for _, j := range s.Jobs {
		fmt.Fprintf(tw, "%s\t%s\t%s\t%s\t%.0f%%\t%d\t%d\t%s\n", j.Job, j.Image, j.State.Phase, j.State.Ready,
			100*here(j.State), len(j.Hosts), j.UID, j.State.Mount)
	}
	_ = tw.Flush()
	for _, j := range s.Jobs {
		if note := sourceNote(j.State, OriginOf(j.Image)); note != "" {
			fmt.Fprintf(w, "job %s: %s %s\n", j.Job, j.Image, note)
		}
		if j.State.Offline {
			fmt.Fprintf(w, "job %s: the registry was unavailable, so it uses the image as it was resolved before\n", j.Job)
		}
		if j.State.Incomplete != "" {
			fmt.Fprintf(w, "job %s: the download has stopped: %s\n", j.Job, j.State.Incomplete)
		}
	}
}

// sourceNote describes when a job stopped needing the image's source, such as the registry, and how much data it reused from an earlier
// version of the image.
func sourceNote(s control.HostState, source string) string {
	reused := fmt.Sprintf("%s of %s reused from an earlier version", Bytes(s.Reused), Bytes(s.Total))
	if at, ok := s.At(control.PointLocal); ok && s.Local {
		return fmt.Sprintf("had every file local after %.1f s and no longer needs the %s; %s", at.Seconds(), source, reused)
	}
	if at, ok := s.At(control.PointReady + string(control.Complete)); ok && s.Ready == control.Complete {
		return fmt.Sprintf("was complete after %.1f s and no longer needs the %s", at.Seconds(), source)
	}
	if s.Reused > 0 {
		return "is still being fetched; " + reused
	}
	return ""
}

// here is the part of an image that needs no more fetching.
func here(s control.HostState) float64 {
	if s.Local {
		return 1
	}
	return float64(s.Present) / float64(max(s.Total, 1))
}

// Cluster prints one row per node, and totals.
func Cluster(w io.Writer, nodes []control.NodeStatus) {
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintln(tw, "NODE\tSTATE\tVERSION\tCACHE\tJOBS\tPROBLEMS")
	states, versions, troubled := map[string]int{}, map[string]int{}, 0
	for _, n := range nodes {
		cache, jobs, problems := "-", "-", "-"
		if n.State == control.NodeUp || n.State == control.NodeDraining {
			cache, jobs = Bytes(n.Store.Used)+" / "+Bytes(n.Store.Quota), fmt.Sprint(n.Jobs)
		}
		if n.Failed > 0 {
			jobs += fmt.Sprintf(" (%d failed)", n.Failed)
		}
		if len(n.Problems) > 0 {
			problems = strings.Join(strings.Fields(strings.Join(n.Problems, "; ")), " ")
			troubled++
		}
		version := cmp.Or(n.Version, "unknown")
		states[n.State]++
		versions[version]++
		fmt.Fprintf(tw, "%s\t%s\t%s\t%s\t%s\t%s\n", n.Host, n.State, version, cache, jobs, problems)
	}
	_ = tw.Flush()
	fmt.Fprintf(w, "nodes: %s; with problems: %d; versions: %s\n", tally(states), troubled, tally(versions))
}

func tally(counts map[string]int) string {
	var parts []string
	for _, name := range slices.Sorted(maps.Keys(counts)) {
		parts = append(parts, fmt.Sprintf("%s (%d)", name, counts[name]))
	}
	return strings.Join(parts, ", ")
}
