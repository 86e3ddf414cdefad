package reports

import (
	"fmt"

	"github.com/muster-hpc/muster/report"
)

// noteIdleNodes says what a stage has cost if all of a job's nodes were idle for as long as one of them waited. No record shows whether
// they had other work during a step on fewer nodes, or during another node's reads. jobNodes is 0 if the scheduler does not know it.
func noteIdleNodes(r *report.Report, jobNodes int) {
	const noticeableSeconds, noticeableFactor = 2, 1.25
	var longest float64
	for _, h := range r.Hosts {
		longest = max(longest, h.StartWait+h.ReadWait-h.Overlap)
	}
	nodes := max(jobNodes, r.Nodes)
	most := float64(nodes) * longest
	if longest >= noticeableSeconds && most >= noticeableFactor*r.Waiting {
		r.Notes = append(r.Notes, fmt.Sprintf("not all of the job's %d nodes waited equally long for this image; "+
			"if the others were idle meanwhile, it has cost up to %.1f node-seconds", nodes, most))
	}
}
