package render

import (
	"fmt"
	"io"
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
	fmt.Fprintf(w, "%s: muster %s, %s; cache %s, %s of %s; %d peers; from registries %s, from peers %s, forwarded %s\n",
		s.Host, s.Version, state, s.Store.Dir, Bytes(s.Store.Used), Bytes(s.Store.Quota), max(0, len(s.Peers)-1),
		Bytes(s.Bytes.Origin), Bytes(s.Bytes.Peer), Bytes(s.Sent))
	if len(s.Jobs) == 0 {
		return
	}
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintln(tw, "JOB\tIMAGE\tSTATE\tREADY\tHERE\tHOSTS\tUID\tMOUNT")
	for _, j := range s.Jobs {
		fmt.Fprintf(tw, "%s\t%s\t%s\t%s\t%.0f%%\t%d\t%d\t%s\n", j.Job, j.Image, j.State.Phase, j.State.Ready,
			100*float64(j.State.Present)/float64(max(j.State.Total, 1)), len(j.Hosts), j.UID, j.State.Mount)
	}
	_ = tw.Flush()
}
