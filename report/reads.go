package report

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
)

// Reads says how long a job's programs waited for data after the image was mounted. The makespan does not include that.
type Reads struct {
	Seconds     float64 `json:"seconds"` // This is the longest wait of any node. Host names that node.
	Host        string  `json:"host"`
	NodeSeconds float64 `json:"nodeSeconds"`
	// Source names what the programs mostly waited for: "registry", "web server", "file system", "other nodes", "agent's cache" or
	// "seeds outside the job". It is "image's data" if that was not measured.
	Source string `json:"source"`
}

const (
	sourceRegistry   = "registry"
	sourceWebServer  = "web server"
	sourceFileSystem = "file system"
	sourcePeers      = "other nodes"
	sourceAgent      = "agent's cache"
	sourceSeeds      = "seeds outside the job"
	sourceUnknown    = "image's data"
)

// sumReads sets r.Reads if any read has waited. originWait is the longest time that a node waited for
// the origin after it was ready.
func (r *Report) sumReads(originWait float64) {
	last := slices.MaxFunc(r.Hosts, func(a, b Host) int { return cmp.Compare(a.ReadWait, b.ReadWait) })
	if last.ReadWait == 0 {
		return
	}
	r.Reads = &Reads{Seconds: last.ReadWait, Host: last.Host, Source: originOf(r.Image)}
	for _, h := range r.Hosts {
		r.Reads.NodeSeconds += h.ReadWait
	}
	// Use the seeds' waits to decide whether the origin was the bottleneck, because most other nodes get their data from peers either way.
	switch {
	case originWait >= last.ReadWait/2:
	case r.SeedBytes > 0: // their own waits are unknown
		r.Reads.Source = sourceSeeds
	case r.Bytes.Peer > 0:
		r.Reads.Source = sourcePeers
	case r.Bytes.Origin == 0 && r.Bytes.Store >= r.Size && r.Size > 0:
		r.Reads.Source = sourceAgent
	default:
		r.Reads.Source = sourceUnknown
	}
}

// readDelay returns the cause and a remedy if reads waited a long time for data.
func readDelay(r *Report, by route) []Delay {
	if r.Reads == nil || r.Reads.Seconds < slowStart {
		return nil
	}
	d := Delay{
		Phase: "read", Seconds: r.Reads.Seconds, Kind: CauseOrigin,
		Cause: "the job read files that still had to come from the " + r.Reads.Source,
	}
	switch r.Reads.Source {
	case sourceUnknown:
		d.Kind, d.Cause, d.Remedy = CauseUnknown, "unexplained, in reads on node "+r.Reads.Host, by.inspect()
	case sourceSeeds:
		d.Kind, d.Remedy = CauseParent, "ask the administrator to check the seeds and their link to the "+originOf(r.Image)
	case sourceAgent:
		d.Kind = causeAgent
		d.Remedy = fmt.Sprintf("ask the administrator to check the agent of node %s and the disk of its cache (store.dir)", r.Reads.Host)
		return []Delay{d}
	case sourcePeers:
		d.Kind = CauseParent
		d.Remedy = fmt.Sprintf("ask the administrator to check the network link of node %s and the load on its peers", r.Reads.Host)
	default:
		d.Remedy = slowSourceRemedy(r.Reads.Source)
	}
	d.Remedy += ", or " + by.prestage(r.Image)
	if option := by.readyOption(control.Complete); option != "" && r.Asked != control.Complete {
		d.Remedy += fmt.Sprintf("; with '%s', tasks start only after the download", option)
	}
	return []Delay{d}
}
