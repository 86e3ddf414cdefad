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
	if len(t.sets) == 0 {
		j.unresolved = errors.New("the job has no replica specs, and early API versions without them are not read; name the image on the command line")
	}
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

// A leaderWorkerSet has groups of Size pods, one of which is the leader.
type leaderWorkerSet struct {
	Replicas *count
	Startup  string `yaml:"startupPolicy"`
	Group    struct {
		Size   *count
		Leader *struct{ Spec pod } `yaml:"leaderTemplate"`
		Worker struct{ Spec pod }  `yaml:"workerTemplate"`
	} `yaml:"leaderWorkerTemplate"`
}

func (s *leaderWorkerSet) addTo(j *Job) {
	groups := s.Replicas.or(1)
	if s.Startup == "LeaderReady" {
		j.note("With LeaderReady, the workers pull only once their leader is ready; the leader's earlier pull is not counted.")
	}
	cmp.Or(s.Group.Leader, &s.Group.Worker).Spec.add(j, groups)
	s.Group.Worker.Spec.add(j, groups*max(0, s.Group.Size.or(1)-1))
}

// A rayJob creates a Ray cluster, or selects one that exists.
type rayJob struct {
	Deadline  count              `yaml:"activeDeadlineSeconds"`
	Mode      string             `yaml:"submissionMode"`
	Submitter struct{ Spec pod } `yaml:"submitterPodTemplate"`
	Cluster   *struct {
		Autoscaling bool       `yaml:"enableInTreeAutoscaling"`
		Head        replicaSet `yaml:"headGroupSpec"`
		Workers     []struct {
			Replicas *count
			Min      *count `yaml:"minReplicas"`
			Max      *count `yaml:"maxReplicas"`
			Hosts    *count `yaml:"numOfHosts"` // per replica
			Suspend  bool
			Template struct{ Spec pod }
		} `yaml:"workerGroupSpecs"`
	} `yaml:"rayClusterSpec"`
}

func (r *rayJob) addTo(j *Job) {
	if r.Cluster == nil {
		j.unresolved = errors.New("the RayJob runs on an existing cluster; name that cluster's image on the command line")
		return
	}
	j.TimeLimit = float64(r.Deadline)
	r.Cluster.Head.Template.Spec.add(j, 1)
	for _, w := range r.Cluster.Workers {
		if !w.Suspend {
			w.Template.Spec.add(j, min(max(w.Replicas.or(0), w.Min.or(0)), w.Max.or(maxNodes+1))*w.Hosts.or(1))
		}
	}
	for _, c := range r.Submitter.Spec.Containers {
		image := j.image(c.Image)
		image.Nodes = max(image.Nodes, 1)
	}
	if r.Mode == "" || r.Mode == "K8sJobMode" { // other modes have no pod for the submitter
		j.note("The RayJob's submitter is assumed to run on one of its nodes.")
	}
	if r.Cluster.Autoscaling {
		j.note("The Ray cluster scales automatically; only its initial workers are counted.")
	}
}
