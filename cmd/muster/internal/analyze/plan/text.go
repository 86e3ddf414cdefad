package plan

import (
	"fmt"
	"io"
	"strings"
	"text/tabwriter"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// manyHosts is how many hosts a table for people shows.
const manyHosts = 32

// Print writes the plan as text.
func (d *Plan) Print(w io.Writer) {
	d.estimate.PrintSummary(w)
	names, seeds := make([]string, len(d.Hosts)), []string{}
	for i, h := range d.Hosts {
		if names[i] = h.Name; h.Seed {
			seeds = append(seeds, h.Name)
		}
	}
	fmt.Fprintf(w, "%s: %s in %d pieces of %s, to %d nodes: %s\n", d.Image, units.Bytes(d.Bytes), d.Pieces, config.Size(d.Piece), len(names), shortList(names))
	if d.FromOrigin {
		fmt.Fprintf(w, "%d fetch from the %s, in %d requests: %s\n", len(seeds), d.source, d.Requests, shortList(seeds))
	} else {
		fmt.Fprintf(w, "none of them may reach the %s; %s need a node that has the image\n", d.source, shortList(seeds))
	}
	fmt.Fprintf(w, "%d trees, fan-out %d, at most %d hops; at most %d peers; bytes sent max ÷ mean %.2f\n\n",
		len(d.Trees), d.Fanout, d.Hops, d.Peers, d.Uneven)
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintf(tw, "NODE\tFROM %s\tREQUESTS\tSENDS\tPEERS\tINDEXES\n", strings.ToUpper(d.source))
	for _, h := range d.Hosts[:min(len(d.Hosts), manyHosts)] {
		fetches := "-"
		if h.Seed {
			fetches = units.Bytes(h.Fetches)
		}
		var notes []string
		if h.Slow {
			notes = append(notes, "does not forward")
		}
		for _, x := range h.Indexes {
			notes = append(notes, units.Digest(x))
		}
		fmt.Fprintf(tw, "%s\t%s\t%d\t%s\t%d\t%s\n", h.Name, fetches, h.Requests, units.Bytes(h.Sends), h.Peers, strings.Join(notes, ", "))
	}
	_ = tw.Flush()
	if more := len(d.Hosts) - manyHosts; more > 0 {
		fmt.Fprintf(w, "and %d more; --json has all\n", more)
	}
	fmt.Fprintf(w, "\nWith %g Mbit/s per node and %g Mbit/s at the %s:\n", d.Link, d.OriginLink, d.source)
	tw = tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintf(tw, "  moving the whole image, at best\t%s\n", units.Seconds(d.Fluid))
	fmt.Fprintf(tw, "  starting by this plan\t%s\n", units.Seconds(d.Time))
	fmt.Fprintf(tw, "  starting each node for itself\t%s\n", units.Seconds(d.Apart))
	_ = tw.Flush()
}

// shortList is a host list that fits on a line.
func shortList(names []string) string {
	s := hostlist.Fold(names)
	if len(s) > 100 {
		s = s[:97] + "…"
	}
	return s
}
