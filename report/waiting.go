package report

import (
	"cmp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/internal/interval"
)

// An allocation is one node of one job, which pays for each moment only once.
type allocation struct {
	job, node string
	uid       int64
}

func (v *visit) allocation() allocation {
	job := v.Job
	if strings.HasPrefix(job, "flux-") { // the jobs inside a batch share its nodes
		job, _, _ = strings.Cut(job, ".")
	}
	return allocation{job, v.State.Host, v.UID}
}

// charge sets how long each visit of some runs has waited for its start. Every figure of waiting is a sum of visit.waiting.
func charge(runs [][]*visit) {
	runs = slices.SortedFunc(slices.Values(runs), func(a, b []*visit) int {
		return cmp.Or(cmp.Compare(a[0].start, b[0].start), cmp.Compare(a[0].ID, b[0].ID))
	})
	charged := map[allocation][]span{}
	claim := func(v *visit, spans []span) float64 {
		a := v.allocation()
		_, unpaid := interval.Split(spans, charged[a])
		charged[a] = interval.Union(append(charged[a], unpaid...))
		return length(unpaid)
	}
	for _, v := range slices.Concat(runs...) {
		v.waited = claim(v, v.own)
	}
	for _, run := range runs {
		var blocked []span // when any node of the run was waiting
		for _, v := range run {
			blocked = append(blocked, v.own...)
		}
		blocked = interval.Union(blocked)
		for _, v := range run {
			if v.asked && v.isReady() && v.released > v.start {
				present, _ := interval.Split(blocked, []span{{Start: v.start, End: v.released}})
				v.forPeer = claim(v, present)
				v.waited += v.forPeer
			}
		}
	}
}

// waiting returns the seconds that a visit has cost its job.
func (v *visit) waiting() float64 { return v.waited + v.reads() }
