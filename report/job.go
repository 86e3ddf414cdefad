package report

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// Of makes the report of a job's only stage. See [OfJob].
func Of(stage control.Record, answers []control.HostRecords, price float64) (*Report, error) {
	all, err := OfJob([]control.Record{stage}, answers, price)
	if err != nil {
		return nil, err
	}
	return all[0], nil
}

// OfJob makes a report for each of a job's stages, which name their nodes, from what the nodes have answered. Stages that wait on a node
// at once divide that time, so the job's waiting is the sum of its reports'. Pass the tasks of an array together. price is in dollars
// per node-hour, or 0.
func OfJob(stages []control.Record, answers []control.HostRecords, price float64) (all []*Report, _ error) {
	records, whys, earlier := map[string][]control.Record{}, map[string]string{}, map[string][]control.Earlier{}
	firstError := ""
	for _, a := range answers {
		whys[a.Host], earlier[a.Host] = cmp.Or(whys[a.Host], a.Error), append(earlier[a.Host], a.Earlier...)
		if a.Error != "" {
			firstError = cmp.Or(firstError, ": "+a.Host+": "+a.Error)
		}
		for _, c := range a.Records {
			c.State.Host = a.Host
			records[c.ID] = append(records[c.ID], c)
		}
	}
	visits := make([][]*visit, len(stages))
	var runs [][]*visit
	for i, stage := range stages {
		visits[i] = visitsOf(completeRecords(stage, records[stage.ID]))
		runs = append(runs, runsOf(visits[i])...)
	}
	charge(runs)
	ofImage := map[string][]*visit{}
	for _, v := range slices.Concat(runs...) {
		ofImage[v.Image] = append(ofImage[v.Image], v)
	}
	for _, same := range ofImage {
		markFallbacks(same)
	}
	for host, list := range earlier { // an array's tasks list each other
		earlier[host] = slices.DeleteFunc(list, func(e control.Earlier) bool { return records[e.ID] != nil })
	}
	factors := earlierOf(earlier)
	for i, stage := range stages {
		latest, others := latestRun(stage, visits[i])
		if len(latest) == 0 {
			return nil, fmt.Errorf("stage %s: %w%s", stage.ID, ErrEmpty, firstError)
		}
		r := newReport(stage, latest, factors)
		r.addSilent(stage, whys)
		r.foldNotesOnSilentNodes()
		r.addUnasked(others)
		r.noteIncompleteRuns(others)
		r.noteMissedFirstStep(latest)
		r.sum(latest, others, price)
		r.explain(routeOf(stage, latest), latest, others, ofImage[latest[0].Image])
		all = append(all, r)
	}
	return all, nil
}

// markFallbacks clears the failure of a visit whose command went on to open the same image by itself.
func markFallbacks(visits []*visit) {
	for _, v := range visits {
		replaces := func(own *visit) bool {
			return own.Agentless && own.isReady() && own.failure.Text != "" && own.allocation() == v.allocation() && own.overlaps(v)
		}
		if s := &v.State; hasFailed(v.Record) && slices.ContainsFunc(visits, replaces) {
			s.Phase, s.Error, s.Fallback = control.PhaseDone, "", "the start fell back on opening the image by itself: "+s.Error
		}
	}
}

// completeRecords fills in what a node's record may lack of its stage. All nodes get the highest readiness that any was asked for.
func completeRecords(stage control.Record, records []control.Record) []control.Record {
	asked := stage.Asked
	for _, c := range records {
		if level(c.Asked) > level(asked) {
			asked = c.Asked
		}
	}
	for i := range records {
		c := &records[i]
		c.Image, c.Nodes = cmp.Or(c.Image, stage.Image), cmp.Or(c.Nodes, len(c.Hosts), len(stage.Hosts))
		if c.StartWait == nil || c.Asked == "" {
			c.Asked = asked
		}
	}
	return records
}

// latestRun returns the newest visit of each of a stage's nodes, in the job's order, and all other visits. It leaves out a node that has
// missed the latest run.
func latestRun(stage control.Record, visits []*visit) (latest, others []*visit) {
	newest := map[string]*visit{}
	for _, v := range visits {
		isRecent := v.Bound < 0 || stage.Began.Sub(v.Began.Add(v.State.Took)) < runGap
		old := newest[v.State.Host]
		replaces := old == nil || v.asked || !old.asked
		if isRecent && replaces {
			newest[v.State.Host] = v
		}
	}
	isLatest := map[*visit]bool{}
	for _, name := range hostNames(stage.Hosts) {
		if v := newest[name]; v != nil {
			latest, isLatest[v] = append(latest, v), true
		}
	}
	return latest, slices.DeleteFunc(slices.Clone(visits), func(v *visit) bool { return isLatest[v] })
}

func newReport(stage control.Record, run []*visit, earlier map[string]*Earlier) *Report {
	r := &Report{
		Job: stage.Job, Stage: stage.ID, Image: stage.Image, Digest: string(stage.Digest), Asked: stage.Asked, Layers: stage.Layers,
		Nodes: len(stage.Hosts), Silent: []Silent{}, Hosts: []Host{}, Slow: []Slow{},
	}
	first := run[0]
	for _, v := range run {
		isEarlier, isFirstAsked := v.asked == first.asked && v.start < first.start, v.asked && !first.asked
		if isEarlier || isFirstAsked {
			first = v
		}
	}
	r.Began, r.Step = first.Began.Add(time.Duration(first.start-instant(first.Began))), first.Step
	// A lease that was renewed after an agent's restart has only reads.
	hasReads := slices.ContainsFunc(run, func(v *visit) bool { return v.reads() > 0 })
	if !first.asked && !hasReads && first.Job != prestageJob {
		r.Notes = append(r.Notes, "no wait for this image is recorded, as when it is cached, or is fetched for a queued job, in the background or outside any job")
	}
	seeds := seedBytes{}
	for _, v := range run {
		if level(v.Asked) > level(r.Asked) {
			r.Asked = v.Asked
		}
		seeds.merge(v.State.Seeds)
		r.add(v, earlier[v.State.Host])
	}
	r.Bytes.Sources, r.SeedBytes = r.Bytes.Add(seeds.fromRegistry()), seeds.fromRegistry().Origin
	return r
}

// addUnasked counts what the agents of late nodes have fetched for the others, in operations that ended before their own tasks began.
func (r *Report) addUnasked(others []*visit) {
	for _, v := range others {
		if !v.asked && v.Began.Sub(r.Began).Abs() < runGap {
			r.Bytes.Origin += v.State.Bytes.Origin
		}
	}
}

// noteIncompleteRuns says so if a node has no record of an earlier run, such as one that was requeued for that node's agent.
func (r *Report) noteIncompleteRuns(others []*visit) {
	earlier := slices.DeleteFunc(slices.Clone(others), func(v *visit) bool { return v.end >= instant(r.Began) }) // not the latest run's retries
	isIncomplete := func(run []*visit) bool {
		return len(run) < run[0].Nodes && run[0].asked && !run[0].WaitOnly && !run[0].Agentless
	}
	if slices.ContainsFunc(runsOf(earlier), isIncomplete) {
		r.Notes = append(r.Notes, "the total may be too low: a node has no record of an earlier run, as when its agent was down")
	}
}

// missedFirstStep reports whether a node has first waited in another step than the one that began the run.
func (r *Report) missedFirstStep(v *visit) bool {
	isLate := time.Duration(v.start-instant(r.Began)).Seconds() >= slowStart
	return v.asked && isLate && r.Step != "" && v.Step != "" && v.Step != r.Step
}

func (r *Report) noteMissedFirstStep(run []*visit) {
	var nodes []string
	first := run[slices.IndexFunc(run, func(v *visit) bool { return v.Step == r.Step })]
	for _, v := range run {
		if r.missedFirstStep(v) && first.Nodes >= v.Nodes { // a smaller step may have run on other nodes
			nodes = append(nodes, v.State.Host)
		}
	}
	if len(nodes) > 0 {
		r.Notes = append(r.Notes, fmt.Sprintf("step %s has no record on %s; if it has waited there for an agent that did not respond, the total is too low",
			r.Step, hostlist.Fold(nodes)))
	}
}

func (r *Report) addSilent(stage control.Record, whys map[string]string) {
	reported := map[string]bool{}
	for _, h := range r.Hosts {
		reported[h.Host] = true
	}
	for _, name := range hostNames(stage.Hosts) {
		switch {
		case reported[name]:
		case stage.WaitOnly && whys[name] == "":
			r.Nodes--
		default:
			r.Silent = append(r.Silent, Silent{name, cmp.Or(whys[name], "it has no record of this stage")})
		}
	}
}
