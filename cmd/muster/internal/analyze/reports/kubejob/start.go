package kubejob

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/report"
	"github.com/muster-hpc/muster/ztoc"
)

// resolution is that of Kubernetes' timestamps, which are rounded down.
const resolution = time.Second

// A start is the first pods of a Job, by node.
type start struct {
	job         metadata
	images      []image
	nodes       []*node
	unscheduled []control.HostRecords // by pod name
	notes       []string
}

// An image is one that the pods name.
type image struct {
	name       string
	repository string
	digests    []string // as kubelet reports them: of the manifest, or of a multi-platform index
}

// Repository returns a reference without tag and digest, in one spelling.
func Repository(ref string) string {
	if r, err := origin.ParseReference(ref); err == nil {
		return r.Name()
	}
	return ref
}

// tag returns the tag that a reference is resolved by, or was before a digest was added.
func tag(ref string) string {
	r, _ := origin.ParseReference(ref)
	return r.Tag
}

func startOf(j job, pods []pod) (*start, error) {
	s := &start{job: j.Metadata}
	pods = slices.DeleteFunc(pods, func(p pod) bool {
		return !p.Metadata.ownedBy(func(o owner) bool { return o.UID == j.Metadata.UID })
	})
	slices.SortFunc(pods, func(a, b pod) int {
		return cmp.Or(a.Metadata.CreationTimestamp.Compare(b.Metadata.CreationTimestamp), cmp.Compare(a.Metadata.Name, b.Metadata.Name))
	})
	switch width := j.width(); {
	case len(pods) == 0:
		return nil, input.Errorf("Job %s has no pods: it is suspended or queued, or they were deleted", s.name())
	case len(pods) < width:
		s.notes = append(s.notes, fmt.Sprintf("only %d of the Job's %d parallel pods exist; the others are not counted", len(pods), width))
	case len(pods) > width && width > 0:
		s.notes = append(s.notes, fmt.Sprintf("the first %d of %d pods are counted; the others replaced or followed them", width, len(pods)))
		pods = pods[:width]
	}
	nodes := map[string]*node{}
	for _, p := range pods {
		s.addImages(p)
		name := p.Spec.NodeName
		if name == "" {
			_, why := p.scheduled()
			s.unscheduled = append(s.unscheduled, control.HostRecords{
				Host: "pod/" + p.Metadata.Name, Error: strings.TrimSuffix("it has no node: "+why, ": "),
			})
			continue
		}
		if nodes[name] == nil {
			nodes[name] = &node{name: name}
		}
		nodes[name].add(p)
	}
	if len(nodes) == 0 {
		return nil, input.Errorf("Job %s has not begun: %s: %s", s.name(), s.unscheduled[0].Host, s.unscheduled[0].Error)
	}
	s.nodes = slices.SortedFunc(maps.Values(nodes), func(a, b *node) int { return cmp.Compare(a.name, b.name) })
	return s, nil
}

func (s *start) name() string { return s.job.Namespace + "/" + s.job.Name }

func (s *start) addImages(p pod) {
	for _, c := range slices.Concat(p.Spec.Containers, p.Spec.InitContainers) {
		i := slices.IndexFunc(s.images, func(i image) bool { return i.name == c.Image })
		if i < 0 {
			i, s.images = len(s.images), append(s.images, image{name: c.Image, repository: Repository(c.Image)})
		}
		for _, status := range slices.Concat(p.Status.ContainerStatuses, p.Status.InitContainerStatuses) {
			_, digest, ok := strings.Cut(status.ImageID, "@")
			if ok && status.Name == c.Name && !slices.Contains(s.images[i].digests, digest) {
				s.images[i].digests = append(s.images[i].digests, digest)
			}
		}
	}
}

func (s *start) repositories() (names []string) {
	for _, i := range s.images {
		names = append(names, i.repository)
	}
	return slices.Compact(slices.Sorted(slices.Values(names)))
}

// report merges the pods' times with the nodes' histories.
func (s *start) report(price float64) (*report.Report, error) {
	var names []string
	for _, i := range s.images {
		names = append(names, i.name)
	}
	stage := control.Record{ID: s.job.UID, Job: s.name(), Image: strings.Join(names, " + "), Asked: Running}
	if len(s.images) == 1 && len(s.images[0].digests) == 1 {
		stage.Digest = ztoc.Digest(s.images[0].digests[0])
	}
	var answers []control.HostRecords
	affected := map[string][]string{} // nodes by note
	for _, n := range s.nodes {
		record, notes := n.record(s.images)
		record.ID = stage.ID
		answers = append(answers, control.HostRecords{Host: n.name, Records: []control.Record{record}})
		for _, note := range notes {
			affected[note] = append(affected[note], n.name)
		}
	}
	answers = append(answers, s.unscheduled...)
	for _, a := range answers {
		stage.Hosts = append(stage.Hosts, a.Host)
	}
	r, err := report.Of(stage, answers, price)
	if err != nil {
		return nil, err
	}
	// Rounding alone can make two nodes' times differ by almost twice the resolution.
	r.Slow = slices.DeleteFunc(r.Slow, func(slow report.Slow) bool { return slow.More < 2*resolution.Seconds() })
	r.Notes = s.notes
	var unexplained float64
	for i, n := range s.nodes { // r.Hosts has the same order
		unexplained = max(unexplained, n.preparing().Seconds()-r.Hosts[i].StartWait)
	}
	if unexplained >= 2*resolution.Seconds() {
		r.Notes = append(r.Notes, fmt.Sprintf("up to %.0f s per node are unexplained and not counted: they passed outside the agent and the init containers", unexplained))
	}
	for _, note := range slices.Sorted(maps.Keys(affected)) {
		r.Notes = append(r.Notes, some(affected[note])+": "+note)
	}
	return r, nil
}
