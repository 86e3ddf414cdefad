package kubejob

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/ztoc"
)

// containerdJob is the job name under which agents record containerd's pulls.
const containerdJob = "containerd"

// A node is one node's part in the start of a Job.
type node struct {
	name               string
	scheduled, started time.Time // its first pod, and its last container
	restarted          bool      // started is only an upper bound
	err                error     // of a pod that has not started
	failed             bool      // and never will
	preparations       []preparation

	history    []control.Record
	historyErr error
}

func (n *node) add(p pod) {
	if at, _ := p.scheduled(); n.scheduled.IsZero() || at.Before(n.scheduled) {
		n.scheduled = at
	}
	n.preparations = append(n.preparations, p.preparations()...)
	at, exact, err := p.started()
	if err != nil {
		n.err, n.failed = cmp.Or(n.err, err), n.failed || p.Status.Phase == "Failed"
		return
	}
	n.started, n.restarted = latest(n.started, at), n.restarted || !exact
}

// record describes the node as if it had staged all images at once, from the time that it was scheduled.
func (n *node) record(images []image) (r control.Record, notes []string) {
	r = control.Record{Began: n.scheduled, Bound: -1, State: control.HostState{Host: n.name, Phase: control.PhaseDone}}
	r.StartWait = &control.StartWait{Spans: []control.Phase{{}}} // the empty span says that the pods have asked for their images
	if n.historyErr != nil {
		notes = append(notes, fmt.Sprintf("no bytes or phases: %v", n.historyErr))
		for _, img := range images {
			n.addUnmeasuredWaits(&r, img)
		}
		images = nil
	}
	var pulled [][]control.Record
	counted := map[ztoc.Digest]bool{} // two names can be one image
	for _, img := range images {
		pulls, cached := n.pulls(img)
		known := pulls
		if len(pulls) == 0 {
			known = cached
		}
		switch {
		case len(known) == 0 && n.err == nil:
			notes = append(notes, "no bytes or phases for "+img.name+": it was already there, or did not come through muster's snapshotter")
			n.addUnmeasuredWaits(&r, img)
			continue
		case slices.ContainsFunc(pulls, func(p control.Record) bool { return p.Digest != pulls[0].Digest }):
			notes = append(notes, "no bytes or phases for "+img.name+": other images of its repository were pulled at the same time")
			n.addUnmeasuredWaits(&r, img)
			continue
		case len(known) == 0 || counted[known[0].Digest]:
			continue
		}
		counted[known[0].Digest] = true
		whole := slices.MaxFunc(known, func(a, b control.Record) int { return cmp.Compare(a.State.Total, b.State.Total) })
		r.Layers, r.State.Total = r.Layers+whole.Layers, r.State.Total+whole.State.Total
		if len(pulls) == 0 {
			r.State.Bytes.Store += whole.State.Total
			continue
		}
		addWork(&r, pulls)
		n.addWaits(&r, img, pulls)
		pulled = append(pulled, pulls)
	}
	r.State.Phases = n.phases(pulled)
	firstUse, known := r.State.At(control.PointFirstExec)
	if !known {
		firstUse, known = r.State.At(control.PointReady + string(control.Mounted))
	}
	switch {
	case n.failed:
		r.State.Phase, r.State.Error = control.PhaseFailed, n.err.Error()
	case n.err != nil:
		r.State.Phase, r.State.Error = "waiting", n.err.Error()
	case !n.restarted:
		r.State.Took = max(0, n.started.Sub(n.scheduled))
	case known:
		r.State.Took = firstUse
		notes = append(notes, "containers have restarted and Kubernetes no longer has their first start; the time is the agent's")
	default:
		r.State.Phase, r.State.Error = "unknown", "containers have restarted and Kubernetes no longer has their first start"
	}
	return r, notes
}

// pulls returns the node's records of an image: those of the pods' start, oldest first, and the last one before that.
func (n *node) pulls(img image) (pulls, cached []control.Record) {
	records := slices.DeleteFunc(slices.Clone(n.history), func(r control.Record) bool {
		late := n.err == nil && r.Began.After(n.started.Add(resolution))
		return Repository(r.Image) != img.repository || r.Digest == "" || late
	})
	// Agents record the digest of the platform's manifest. If the pod has that of an index, the tag has to do, and
	// without one only the time tells.
	same := func(r control.Record) bool { return slices.Contains(img.digests, string(r.Digest)) }
	if !slices.ContainsFunc(records, same) {
		same = func(r control.Record) bool { return tag(r.Image) == tag(img.name) }
	}
	records = slices.DeleteFunc(records, func(r control.Record) bool { return !same(r) })
	identified := tag(img.name) != "" || len(records) > 0 && slices.Contains(img.digests, string(records[0].Digest))
	slices.SortFunc(records, func(a, b control.Record) int { return a.Began.Compare(b.Began) })
	for _, r := range records {
		// The scheduler's clock may be a little ahead of the node's.
		if r.Job == containerdJob && r.Began.Add(r.State.Took).After(n.scheduled.Add(-resolution)) {
			pulls = append(pulls, r)
		} else if identified && r.State.Phase == control.PhaseDone {
			cached = []control.Record{r}
		}
	}
	return pulls, cached
}

// addWork adds the pulls of one image to r. A pull that was repeated finds the bytes of the first in the cache.
func addWork(r *control.Record, pulls []control.Record) {
	for i, p := range pulls {
		if i > 0 {
			p.State.Bytes.Store = 0
		}
		s, w := &r.State, &r.Work
		s.Bytes, s.Sent, s.Late, s.Ready = s.Bytes.Add(p.State.Bytes), s.Sent+p.State.Sent, append(s.Late, p.State.Late...), p.State.Ready
		w.Write, w.Written, w.Origin = w.Write+p.Work.Write, w.Written+p.Work.Written, w.Origin+p.Work.Origin
		if p.Share != nil { // reads of several images may have waited at once
			p.Waits.Reads = p.Share.Reads
		}
		r.Waits.Reads, r.Waits.Origin = r.Waits.Reads+p.Waits.Reads, r.Waits.Origin+p.Waits.Origin
		w.Peer, w.Paced, w.OriginLater = w.Peer+p.Work.Peer, w.Paced+p.Work.Paced, w.OriginLater+p.Work.OriginLater
		w.Paused, w.PausedResolving = max(w.Paused, p.Work.Paused), max(w.PausedResolving, p.Work.PausedResolving)
		if p.Work.SlowestPeer.Waited > w.SlowestPeer.Waited {
			w.SlowestPeer = p.Work.SlowestPeer
		}
		w.Busy, w.IOWait = max(w.Busy, p.Work.Busy), max(w.IOWait, p.Work.IOWait)
	}
}

// phases returns when the last of the images reached each point. Points that an image has not reached are left out.
func (n *node) phases(images [][]control.Record) (phases []control.Phase) {
	for i, pulls := range images {
		var reached []control.Phase
		for _, r := range pulls {
			for _, p := range r.State.Phases {
				if p.Start == p.End && !slices.ContainsFunc(reached, func(q control.Phase) bool { return q.Name == p.Name }) {
					at := max(0, r.Began.Add(p.End).Sub(n.scheduled))
					reached = append(reached, control.Phase{Name: p.Name, Start: at, End: at})
				}
			}
		}
		if i == 0 {
			phases = reached
			continue
		}
		var common []control.Phase
		for _, p := range reached {
			if at, ok := (control.HostState{Phases: phases}).At(p.Name); ok {
				common = append(common, control.Phase{Name: p.Name, Start: max(at, p.End), End: max(at, p.End)})
			}
		}
		phases = common
	}
	return phases
}
