package kubejob

import (
	"cmp"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/report"
)

// A preparation is the time in which kubelet prepared one container, which includes pulling its image.
type preparation struct {
	image    string
	from, to time.Time
}

// preparations returns those of a pod's containers whose first start is known. Each begins when the container before it has started or,
// if that is an init container, has finished.
func (p pod) preparations() (all []preparation) {
	from, _ := p.scheduled()
	running, _, _ := p.started()
	statuses := slices.Concat(p.Status.InitContainerStatuses, p.Status.ContainerStatuses)
	for i, spec := range slices.Concat(p.Spec.InitContainers, p.Spec.Containers) {
		k := slices.IndexFunc(statuses, func(c container) bool { return c.Name == spec.Name })
		if k < 0 {
			continue
		}
		first, runs := statuses[k].firstStart()
		if runs > statuses[k].RestartCount {
			all = append(all, preparation{spec.Image, from, latest(from, first)})
		}
		from = latest(from, first)
		finished := statuses[k].State.Terminated.FinishedAt
		isSidecar := !running.IsZero() && finished.After(running)
		if i < len(p.Spec.InitContainers) && !isSidecar {
			from = latest(from, finished)
		}
	}
	return all
}

// addWaits adds the time that containerd waited for the agent in the pulls of one image, and kubelet's pauses after those that failed.
func (n *node) addWaits(r *control.Record, img image, pulls []control.Record) {
	w := r.StartWait
	for i, pull := range pulls {
		waits := report.Waits(pull)
		if len(waits) > 0 && i+1 < len(pulls) && pull.State.Phase == control.PhaseFailed {
			waits[len(waits)-1].End = pulls[i+1].Began.Sub(pull.Began)
		}
		for _, wait := range waits {
			n.addSpan(w, wait.Name, pull.Began.Add(wait.Start), pull.Began.Add(wait.End))
		}
		measured := cmp.Or(pull.StartWait, &control.StartWait{})
		w.Resolving, w.Fetching = w.Resolving+measured.Resolving, w.Fetching+measured.Fetching
		if _, built := pull.State.Part("index"); built || measured.Unindexed != "" {
			w.Unindexed = cmp.Or(w.Unindexed, img.name)
		}
	}
}

// addUnmeasuredWaits counts the whole preparation of an image's containers, because no agent has measured the pull.
func (n *node) addUnmeasuredWaits(r *control.Record, img image) {
	for _, p := range n.preparations {
		if p.image == img.name {
			n.addSpan(r.StartWait, "pod", p.from, p.to)
		}
	}
}

// addSpan adds the part of a wait that falls into the start of the node's pods. The rest was another pod's.
func (n *node) addSpan(w *control.StartWait, phase string, from, to time.Time) {
	span := control.Phase{Name: phase, Start: max(0, from.Sub(n.scheduled)), End: to.Sub(n.scheduled)}
	if n.err == nil {
		span.End = min(span.End, n.started.Add(resolution).Sub(n.scheduled))
	}
	if span.End > span.Start {
		w.Spans = append(w.Spans, span)
	}
}

// preparing returns the time that kubelet has spent on the node's containers, as opposed to running init containers.
func (n *node) preparing() (total time.Duration) {
	counted := n.scheduled
	for _, p := range slices.SortedFunc(slices.Values(n.preparations), func(a, b preparation) int { return a.from.Compare(b.from) }) {
		total += max(0, p.to.Sub(latest(p.from, counted)))
		counted = latest(counted, p.to)
	}
	return total
}
