package reports

import (
	"fmt"

	"github.com/muster-hpc/muster/report"
)

// noteIdleNodes says what a stage has cost if all of a job's nodes were idle for as long as one of them waited. No record shows whether
// they had other work during a step on fewer nodes, or during another node's reads. jobNodes is 0 if the scheduler does not know it.
func noteIdleNodes(job []*report.Report, jobNodes int) {
	const noticeableSeconds, noticeableFactor = 2, 1.25
	for _, r := range job {
		var longest float64
		for _, h := range r.Hosts {
			longest = max(longest, h.StartWait+h.ReadWait-h.Overlap)
		}
		nodes := max(jobNodes, r.Nodes)
		most := float64(nodes) * longest
		if longest >= noticeableSeconds && most >= noticeableFactor*waitingBeside(r, longest, job) {
			r.Notes = append(r.Notes, fmt.Sprintf("only measured waits are counted; if all of the job's %d nodes were idle "+
				"during the longest wait for this image, that has cost %.1f node-seconds", nodes, most))
		}
	}
}

// waitingBeside returns the waiting of the stages that began together with r, compared with the seconds that it waited. r is one of them.
func waitingBeside(r *report.Report, seconds float64, job []*report.Report) (nodeSeconds float64) {
	for _, other := range job {
		if other.Began.Sub(r.Began).Abs().Seconds() < seconds/2 {
			nodeSeconds += other.Waiting
		}
	}
	return nodeSeconds
}
