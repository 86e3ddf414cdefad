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
	// Source names what the programs mostly waited for: "registry", "web server", "file system", "other nodes" or "agent's cache".
	Source string `json:"source"`
}

const (
	sourceRegistry   = "registry"
	sourceWebServer  = "web server"
	sourceFileSystem = "file system"
	sourcePeers      = "other nodes"
	sourceAgent      = "agent's cache"
)

// sumReads sets r.Reads and their cost, if any read has waited. originWait is the longest time that a node waited for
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
	if r.Money != nil {
		r.Money.Reads = r.Reads.NodeSeconds / 3600 * r.Money.PerHour
	}
	// Use the seeds' waits to decide whether the origin was the bottleneck, because most other nodes get their data from peers either way.
	// If seeds outside the job supplied data, their waits are unknown, so assume that the origin was the bottleneck.
	switch {
	case originWait >= last.ReadWait/2 || r.SeedBytes > 0:
	case r.Bytes.Peer > 0:
		r.Reads.Source = sourcePeers
	case r.Bytes.Origin == 0 && r.Bytes.Store >= r.Size && r.Size > 0:
		r.Reads.Source = sourceAgent
	}
}

// readDelay returns the cause and a remedy if reads waited a long time for data.
func readDelay(r *Report, by route) []Delay {
	if r.Reads == nil || r.Reads.Seconds < slowStart {
		return nil
	}
	d := Delay{
		Phase: "read", Seconds: r.Reads.Seconds,
		Cause: "the job read files that still had to come from the " + r.Reads.Source,
	}
	switch r.Reads.Source {
	case sourceAgent:
		d.Remedy = fmt.Sprintf("ask the administrator to check the agent of node %s and the disk of its cache (store.dir)", r.Reads.Host)
		return []Delay{d}
	case sourcePeers:
		d.Remedy = fmt.Sprintf("ask the administrator to check the network link of node %s and the load on its peers", r.Reads.Host)
	default:
		d.Remedy = slowSourceRemedy(r.Reads.Source)
	}
	d.Remedy += ", or " + by.prestage(r.Image)
	if option := by.completeOption(); option != "" && r.Asked != control.Complete {
		d.Remedy += fmt.Sprintf("; with '%s', tasks start only after the download", option)
	}
	return []Delay{d}
}
