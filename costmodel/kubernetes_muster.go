package costmodel

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

// Kubelet reports a pull in the same words with and without muster. This file tells the two apart.

// lazyRate, in compressed bytes per second, is more than a node can download and unpack. A faster pull has only mounted the image.
const lazyRate = 400e6

// A nodeChange is the time from which a node's pulls go through muster, or no longer do.
type nodeChange struct {
	at         time.Time
	usesMuster bool
}

// change returns what an event of muster, or one about its pod, says about the node.
func (e kubeEvent) change() (c nodeChange, ok bool) {
	pod := cmp.Or(e.InvolvedObject, e.Regarding)
	suffix, named := strings.CutPrefix(pod.Name, "muster-")
	isAgentPod := named && pod.Namespace == "muster" && !strings.Contains(suffix, "-")
	switch {
	case e.Source.Component == "muster":
		return nodeChange{e.time(), e.Reason == "Ready" || e.Reason == "MirrorOnly"}, true
	case isAgentPod && e.Reason == "Started":
		return nodeChange{e.time(), true}, true
	}
	return c, false
}

// strategy names how a pull was made, given the changes of its node.
func (p kubePull) strategy(changes []nodeChange) string {
	var last nodeChange
	for _, c := range changes {
		if !c.at.After(p.start()) && c.at.After(last.at) {
			last = c
		}
	}
	host, _, qualified := strings.Cut(p.image, "/")
	if !qualified || !strings.ContainsAny(host, ".:") {
		host = "docker.io"
	}
	switch rate := p.bytes / p.took.Seconds(); {
	case rate > cachedRate: // A fit drops it.
	case last.usesMuster:
		return "muster-mounted"
	case rate > lazyRate:
		return Registry(host) + "-lazy"
	}
	return Registry(host)
}

// withoutDuplicates drops kubelet's events for the pulls that muster has reported too: those of the same repository and size on the
// same node, which took about as long.
func withoutDuplicates(events []Event) []Event {
	key := func(e Event) [2]string {
		name, _, _ := strings.Cut(e.Image[strings.LastIndexByte(e.Image, '/')+1:], "@")
		name, _, _ = strings.Cut(name, ":")
		return [2]string{e.Node, name}
	}
	reported := map[[2]string][]Event{}
	for _, e := range events {
		if byMuster(e.Strategy) && e.Experiment != kubernetesExperiment {
			reported[key(e)] = append(reported[key(e)], e)
		}
	}
	return slices.DeleteFunc(slices.Clone(events), func(e Event) bool {
		return e.Experiment == kubernetesExperiment && slices.ContainsFunc(reported[key(e)], func(own Event) bool {
			sameSize := max(e.TotalBytes, own.TotalBytes) < 1.01*min(e.TotalBytes, own.TotalBytes) // Kubelet adds the manifest.
			return sameSize && e.Pull < 1.25*own.Pull+2
		})
	})
}
