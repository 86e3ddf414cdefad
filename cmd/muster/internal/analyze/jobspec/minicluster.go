package jobspec

import "strings"

// fluxViewImage is the Flux Operator's default for spec.flux.container.image, as of June 2026.
const fluxViewImage = "ghcr.io/converged-computing/flux-view-ubuntu:tag-noble"

// A miniCluster describes a job for the Flux Operator.
type miniCluster struct {
	Size       *count
	Deadline   count `yaml:"deadlineSeconds"`
	Containers []container
	Services   []container // The service containers share one additional pod.
	// Flux describes the init container of every pod. The operator starts this container even if its "disable" field is set.
	Flux struct{ Container container }
	Pod  pod

	version string // the API version; v1alpha1 has no init container
}

func (m *miniCluster) addTo(j *Job) {
	p := pod{Containers: append(m.Containers, m.Flux.Container), NodeSelector: m.Pod.NodeSelector, Deadline: m.Deadline}
	p.add(j, m.Size.or(1))
	for _, service := range m.Services {
		image := j.image(service.Image)
		image.Nodes = max(image.Nodes, 1)
		j.note("The pod of the MiniCluster's services is assumed to run on one of its nodes.")
	}
	if strings.TrimSpace(m.Flux.Container.Image) == "" && m.version != "v1alpha1" {
		j.InitImage = fluxViewImage
	}
}

// InitImageSkipped is the note for a result that leaves out Job.InitImage.
const InitImageSkipped = "The image of the Flux Operator's init container is not counted; name it in spec.flux.container.image."
