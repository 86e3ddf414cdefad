package report

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/internal/timeshare"
)

// An allocation is one node of one job, which pays for each moment only once.
type allocation struct {
	job, node string
	uid       int64
}

// payer returns the job whose nodes waited.
func (v *visit) payer() string { return cmp.Or(v.Within, v.Job) }

func (v *visit) allocation() allocation {
	job := v.payer()
	if strings.HasPrefix(job, "flux-") { // the jobs inside a batch share its nodes
		job, _, _ = strings.Cut(job, ".")
	}
	return allocation{job, v.State.Host, v.UID}
}

// ledgers divide the time of each node or allocation.
type ledgers[K comparable] map[K]*timeshare.Ledger

// claim claims the parts of spans that are not in taken.
func (l ledgers[K]) claim(key K, a *timeshare.Account, spans, taken []span) {
	_, free := interval.Split(spans, taken)
	for _, s := range free {
		if l[key] == nil {
			l[key] = new(timeshare.Ledger)
		}
		l[key].Claim(time.Duration(s.Start), time.Duration(s.End), a)
	}
}

func byAllocation(visits []*visit, spansOf func(*visit) []span) map[allocation][]span {
	all := map[allocation][]span{}
	for _, v := range visits {
		all[v.allocation()] = append(all[v.allocation()], spansOf(v)...)
	}
	for a, spans := range all {
		all[a] = interval.Union(spans)
	}
	return all
}

// charge sets the cost of each visit of some runs. Every figure of waiting is a sum of visit.waiting.
func charge(runs [][]*visit) {
	chargeOwnWaits(slices.Concat(runs...))
	chargeWaitsForPeers(joinLaunches(runs))
	chargeIdleNodes(runs)
}

// launchSpread is the time within which the nodes of a parallel command begin, unless they are late.
const launchSpread = int64(slowStart * time.Second)

// joinLaunches merges the runs into which one parallel command has split, as when a node was too slow to share the image. A run that has
// begun after the first was ready stays apart: it may be that of a requeued job, or of a task farm's worker that nobody waits for.
func joinLaunches(runs [][]*visit) (joined [][]*visit) {
	type group struct {
		index int   // in joined
		until int64 // other runs may begin
	}
	type launch struct{ job, key string }
	latest := map[launch]group{}
	for _, run := range slices.SortedStableFunc(slices.Values(runs), func(a, b []*visit) int { return cmp.Compare(a[0].start, b[0].start) }) {
		i := slices.IndexFunc(run, func(v *visit) bool { return v.Launch != "" })
		if i < 0 {
			joined = append(joined, run)
			continue
		}
		l := launch{run[i].Job, run[i].Launch}
		g, isKnown := latest[l]
		if !isKnown || run[0].start > g.until {
			g, joined = group{len(joined), max(allReadyAt(run), run[0].start+launchSpread)}, append(joined, nil)
			latest[l] = g
		}
		joined[g.index] = append(joined[g.index], run...)
	}
	return joined
}

func allReadyAt(run []*visit) int64 {
	return slices.MaxFunc(run, func(a, b *visit) int { return cmp.Compare(a.readyAt, b.readyAt) }).readyAt
}

// chargeOwnWaits takes the shares that agents have recorded, because only they see all jobs of a node. It divides the other waits in the
// same way among the given visits.
func chargeOwnWaits(visits []*visit) {
	divided, nodes := byAllocation(visits, func(v *visit) []span { return v.divided }), ledgers[string]{}
	starts, reads := make([]timeshare.Account, len(visits)), make([]timeshare.Account, len(visits))
	for i, v := range visits {
		nodes.claim(v.State.Host, &starts[i], v.own, divided[v.allocation()])
		nodes.claim(v.State.Host, &reads[i], v.reading, divided[v.allocation()])
	}
	for i, v := range visits {
		v.cost.start = min((v.share.Start + starts[i].Share()).Seconds(), length(v.own))
		v.cost.reads = min((v.share.Reads + reads[i].Share()).Seconds(), v.reads())
	}
}

// chargeWaitsForPeers adds the time in which a ready node waited for the others of its run, and not in reads. No agent sees that time, so a
// job that shares its nodes pays the same fraction of it as of its own waits.
func chargeWaitsForPeers(runs [][]*visit) {
	own := byAllocation(slices.Concat(runs...), func(v *visit) []span { return v.own })
	counted := byAllocation(slices.Concat(runs...), func(v *visit) []span { return slices.Concat(v.own, v.timedReads) })
	paid, idle, jobs := map[allocation]float64{}, map[*visit]*timeshare.Account{}, ledgers[allocation]{}
	for _, run := range runs {
		var blocked []span // when any node of the run was waiting
		for _, v := range run {
			_, shared := interval.Split(v.own, v.unshared)
			blocked = append(blocked, shared...)
		}
		blocked = interval.Union(blocked)
		launched := allReadyAt(slices.DeleteFunc(slices.Clone(run), func(v *visit) bool { return v.start > run[0].start+launchSpread }))
		for _, v := range run {
			a := v.allocation()
			paid[a] += v.cost.start
			idle[v] = new(timeshare.Account)
			until := v.released
			if v.Launch != "" { // a command releases the image when it ends, but its step keeps the node
				until = max(until, launched)
			}
			if v.asked && v.isReady() && until > v.start {
				present, _ := interval.Split(blocked, []span{{Start: v.start, End: until}})
				jobs.claim(a, idle[v], present, counted[a])
			}
		}
	}
	fraction := func(v *visit) float64 {
		if whole := length(own[v.allocation()]); whole > 0 {
			return paid[v.allocation()] / whole
		}
		return 1
	}
	for _, run := range runs {
		ofSlowest := fraction(longestWait(run))
		for _, v := range run {
			v.cost.forPeer = idle[v].Share().Seconds() * min(1, fraction(v), ofSlowest)
		}
	}
}

// chargeIdleNodes adds the time in which a job's other nodes waited for its batch script, and not for a start or reads of their own.
func chargeIdleNodes(runs [][]*visit) {
	occupied := map[allocation]map[string][]span{} // by job, without a node, and then by node
	jobOf := func(v *visit) allocation { return allocation{job: v.payer(), uid: v.UID} }
	for _, run := range runs {
		allReady := allReadyAt(run)
		for _, v := range run {
			job, node := jobOf(v), v.State.Host
			if occupied[job] == nil {
				occupied[job] = map[string][]span{}
			}
			if v.asked {
				occupied[job][node] = append(occupied[job][node], span{Start: v.start, End: allReady})
				occupied[job][node] = append(occupied[job][node], v.readSpans()...)
			}
		}
	}
	for _, v := range slices.Concat(runs...) {
		idleDuring := func(waits []span) float64 {
			idle := float64(measured(v.Record).IdleNodes)
			if idle <= 0 || length(waits) == 0 {
				return 0
			}
			for node, spans := range occupied[jobOf(v)] {
				if node != v.State.Host {
					counted, _ := interval.Split(waits, interval.Union(spans))
					idle -= length(counted) / length(waits)
				}
			}
			return max(idle, 0)
		}
		v.cost.forPeer += v.cost.start * idleDuring(v.own)
		if v.Within == "" { // any of the job's programs may read what its script has staged
			v.cost.forPeersReads = v.cost.reads * idleDuring(v.readSpans())
		}
	}
}

// waiting returns the seconds that a visit has cost its job.
func (v *visit) waiting() float64 {
	return v.cost.start + v.cost.forPeer + v.cost.reads + v.cost.forPeersReads
}

// overlap returns the seconds of a visit's own waits that count for other visits.
func (v *visit) overlap() float64 { return (length(v.own) - v.cost.start) + (v.reads() - v.cost.reads) }
