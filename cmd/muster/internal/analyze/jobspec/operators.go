package jobspec

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"
)

// A replicaSet is a number of equal pods in a job of Kubeflow or Volcano.
type replicaSet struct {
	Replicas *count
	Template struct{ Spec pod }
}

// A trainingJob is a PyTorchJob, MPIJob, TFJob or another job of Kubeflow's training operators. Each kind has its own
// name for the map of replica sets, such as pytorchReplicaSpecs.
type trainingJob struct {
	deadline count
	sets     []replicaSet
}

func (t *trainingJob) UnmarshalYAML(n *yaml.Node) error {
	var spec struct {
		RunPolicy struct {
			Deadline count `yaml:"activeDeadlineSeconds"`
		} `yaml:"runPolicy"`
		Deadline count                `yaml:"activeDeadlineSeconds"` // before there was a runPolicy
		Others   map[string]yaml.Node `yaml:",inline"`
	}
	if err := n.Decode(&spec); err != nil {
		return err
	}
	t.deadline = cmp.Or(spec.RunPolicy.Deadline, spec.Deadline)
	for _, key := range slices.Sorted(maps.Keys(spec.Others)) {
		if !strings.HasSuffix(key, "ReplicaSpecs") {
			continue
		}
		var sets map[string]replicaSet
		if err := new(spec.Others[key]).Decode(&sets); err != nil {
			return err
		}
		for _, role := range slices.Sorted(maps.Keys(sets)) {
			t.sets = append(t.sets, sets[role])
		}
	}
	return nil
}

func (t *trainingJob) addTo(j *Job) {
	for _, s := range t.sets {
		p := s.Template.Spec
		p.Deadline = cmp.Or(t.deadline, p.Deadline)
		p.add(j, s.Replicas.or(1))
	}
}

// A trainJob is the job of Kubeflow Trainer 2. It only overrides a runtime, which is in the cluster.
type trainJob struct {
	Trainer struct {
		Image string
		Nodes count `yaml:"numNodes"`
	}
}

func (t *trainJob) addTo(j *Job) {
	if t.Trainer.Image == "" {
		j.unresolved = errors.New("the TrainJob takes its image from its runtime; name the image on the command line")
	}
	j.addGroup(int(t.Trainer.Nodes), t.Trainer.Image)
	j.note(podsNote)
	j.skip("The TrainJob's runtime is not read, so its other containers are not counted.")
}

type volcanoJob struct{ Tasks []replicaSet }

func (v *volcanoJob) addTo(j *Job) {
	for _, task := range v.Tasks {
		task.Template.Spec.add(j, task.Replicas.or(1))
	}
}
