package jobspec

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"
)

// parseDocuments finds the one job among YAML or JSON documents. Other objects are skipped, with a note if they
// have containers.
func parseDocuments(text string) (*Job, error) {
	var value any
	if json.Unmarshal([]byte(text), &value) == nil && strings.Contains(text, `\`) { // YAML lacks some escapes of JSON
		plain, _ := json.Marshal(value)
		text = string(plain)
	}
	docs, err := decodeDocuments(text)
	if err != nil {
		return nil, err
	}
	var job *Job
	var jobs, others []string
	hasBatchJob := slices.ContainsFunc(docs, func(d document) bool {
		j, _ := d.job()
		return j != nil && !d.mayServe()
	})
	for _, doc := range docs {
		if hasBatchJob && doc.mayServe() {
			others = append(others, doc.name())
			continue
		}
		j, err := doc.job()
		switch {
		case err != nil:
			return nil, err
		case j != nil:
			job, jobs = j, append(jobs, doc.name())
		case hasContainers(&doc.Spec):
			others = append(others, doc.name())
		}
	}
	switch {
	case len(jobs) > 1:
		return nil, fmt.Errorf("found %d jobs (%.200s); give each a file of its own", len(jobs), strings.Join(jobs, ", "))
	case job == nil && len(others) > 0:
		return nil, fmt.Errorf("found 0 jobs, only %.200s; expected %s", strings.Join(others, ", "), jobKinds)
	case job == nil:
		return nil, errors.New("found 0 jobs; expected " + jobKinds)
	}
	for _, name := range others {
		job.skip("The containers of %.120s are not counted.", name)
	}
	return job, nil
}

const jobKinds = "one batch script, Flux jobspec, Kubernetes Job, JobSet, MiniCluster, LeaderWorkerSet, or job of Kubeflow, Ray or Volcano"

// decodeDocuments returns the documents of a file, and the items of those that are lists.
func decodeDocuments(text string) (docs []document, err error) {
	for d := yaml.NewDecoder(strings.NewReader(text)); ; {
		var node yaml.Node
		var doc document
		err := d.Decode(&node)
		if errors.Is(err, io.EOF) {
			return docs, nil
		}
		if err == nil && len(node.Content) == 1 && node.Content[0].ShortTag() == "!!str" {
			return nil, errors.New("neither a batch script, which begins with #!, nor a job spec; lists of images are not read, so name each as an argument")
		}
		if err == nil {
			err = node.Decode(&doc)
		}
		if err != nil {
			return nil, fmt.Errorf("neither a batch script nor a valid job spec: %w", err)
		}
		docs = append(append(docs, doc.Items...), doc)
	}
}

// hasContainers reports whether a key at any depth names containers or an image.
func hasContainers(n *yaml.Node) bool {
	for i, child := range n.Content {
		isKey := n.Kind == yaml.MappingNode && i%2 == 0
		if isKey && (child.Value == "containers" || child.Value == "image") || hasContainers(child) {
			return true
		}
	}
	return false
}

// A document is a Kubernetes object or a Flux jobspec.
type document struct {
	APIVersion string `yaml:"apiVersion"`
	Kind       string
	Metadata   struct{ Name string }
	Spec       yaml.Node
	Items      []document

	Resources  []fluxResource
	Attributes struct {
		System struct {
			Duration float64
			Muster   musterOptions
			Shell    struct {
				Options struct{ Muster musterOptions }
			}
		}
	}
}

// name is how messages refer to d.
func (d *document) name() string {
	name := strings.TrimSpace(cmp.Or(d.Kind, "Flux jobspec") + " " + d.Metadata.Name)
	if d.APIVersion != "" {
		name += " of " + d.APIVersion
	}
	return name
}

// mayServe reports whether d is of a kind that often runs a service. It is then the file's job only if there is no other.
func (d *document) mayServe() bool { return d.Kind == "LeaderWorkerSet" || d.Kind == "RayJob" }

type container struct {
	Image      string
	PullPolicy string `yaml:"imagePullPolicy"`
}

type musterOptions struct{ Image, Mount string }

// A count is a whole number, possibly quoted, or the lower end of a Flux range.
type count int

func (c *count) UnmarshalYAML(n *yaml.Node) error {
	r := struct{ Min string }{n.Value}
	if n.Kind == yaml.MappingNode {
		if err := n.Decode(&r); err != nil {
			return err
		}
	}
	v, err := strconv.ParseFloat(strings.TrimSpace(r.Min), 64)
	if err != nil || v < 0 || v > math.MaxInt32 || v != math.Trunc(v) {
		return fmt.Errorf("line %d: %.40q is not a whole number of 0 or more", n.Line, r.Min)
	}
	*c = count(v)
	return nil
}

func (c *count) or(fallback int) int {
	if c == nil {
		return fallback
	}
	return int(*c)
}

// job returns nil for a document that is no job.
func (d *document) job() (*Job, error) {
	j := &Job{Kind: strings.TrimSpace(d.Kind)}
	var spec interface{ addTo(*Job) }
	switch group, version, _ := strings.Cut(strings.TrimSpace(d.APIVersion), "/"); {
	case j.Kind == "Job" && (group == "batch" || group == "" || group == "v1"):
		spec = new(kubeJob)
	case j.Kind == "Job" && group == "batch.volcano.sh":
		j.Kind, spec = "Volcano Job", new(volcanoJob)
	case j.Kind == "JobSet":
		spec = new(jobSet)
	case j.Kind == "MiniCluster":
		spec = &miniCluster{version: version}
	case j.Kind == "LeaderWorkerSet":
		spec = new(leaderWorkerSet)
	case j.Kind == "RayJob":
		spec = new(rayJob)
	case j.Kind == "TrainJob":
		spec = new(trainJob)
	case strings.HasSuffix(j.Kind, "Job") && strings.HasSuffix(group, "kubeflow.org"):
		spec = new(trainingJob)
	default:
		if len(d.Resources) == 0 {
			return nil, nil
		}
		system := d.Attributes.System
		j.Kind, j.TimeLimit = kindJobspec, system.Duration
		shell := system.Shell.Options.Muster
		o := options{"image-mount": cmp.Or(shell.Mount, system.Muster.Mount)}
		j.addGroup(fluxNodes(d.Resources), append(o.mounts(), cmp.Or(shell.Image, system.Muster.Image))...)
		return j, nil
	}
	if err := d.Spec.Decode(spec); err != nil {
		return nil, err
	}
	spec.addTo(j)
	j.skipNestedContainers(&d.Spec)
	return j, nil
}

// pullsImage matches a command that fetches an image without starting it.
var pullsImage = regexp.MustCompile(`\b(apptainer|singularity|docker|podman|muster)\s+(pull|build)\s|\benroot\s+import\s`)

// skipNestedContainers notes the commands of pods that pull or start images by themselves.
func (j *Job) skipNestedContainers(n *yaml.Node) {
	words := map[string]string{} // by key
	for i, child := range n.Content {
		isValue := n.Kind == yaml.MappingNode && i%2 == 1
		if isValue && slices.Contains([]string{"command", "args", "commands", "entrypoint"}, n.Content[i-1].Value) {
			words[n.Content[i-1].Value] = wordsOf(child)
		} else {
			j.skipNestedContainers(child)
		}
	}
	text := words["command"] + words["args"] + words["commands"] + words["entrypoint"]
	if startsContainer.MatchString(text) || pullsImage.MatchString(text) {
		j.skip("Images that a pod's own commands pull or start are not counted.")
	}
}

// wordsOf returns all scalars in a node, each followed by a space.
func wordsOf(n *yaml.Node) string {
	var text strings.Builder
	var add func(*yaml.Node)
	add = func(n *yaml.Node) {
		if n.Kind == yaml.ScalarNode {
			text.WriteString(n.Value + " ")
		}
		for _, child := range n.Content {
			add(child)
		}
	}
	add(n)
	return text.String()
}

type fluxResource struct {
	Type  string
	Count count
	With  []fluxResource
}

// fluxNodes is 0 for a job that only asks for slots.
func fluxNodes(resources []fluxResource) (nodes int) {
	for _, r := range resources {
		each := 1
		if strings.TrimSpace(r.Type) != "node" {
			each = fluxNodes(r.With)
		}
		nodes = min(nodes+int(r.Count)*each, maxNodes+1)
	}
	return nodes
}

const podsNote = "Each pod is assumed to run on a node of its own; otherwise give --hosts."

type pod struct {
	Containers     []container
	InitContainers []container `yaml:"initContainers"`
	Volumes        []struct{ Image struct{ Reference string } }
	NodeSelector   map[string]string `yaml:"nodeSelector"`
	Deadline       count             `yaml:"activeDeadlineSeconds"`
}

func (p pod) add(j *Job, replicas int) {
	if replicas == 0 {
		return
	}
	var refs []string
	for _, c := range slices.Concat(p.InitContainers, p.Containers) {
		refs = append(refs, c.Image)
		if c.PullPolicy == "Never" {
			j.note(fmt.Sprintf("The kubelet never pulls %.80q, by its imagePullPolicy; one pull per node is assumed to put it there.", c.Image))
		}
	}
	for _, v := range p.Volumes {
		refs = append(refs, v.Image.Reference)
	}
	if t := cmp.Or(p.NodeSelector["node.kubernetes.io/instance-type"], p.NodeSelector["beta.kubernetes.io/instance-type"]); t != "" {
		if j.Instance != "" && j.Instance != t {
			j.note("The job selects several instance types; all nodes are priced as one.")
		}
		if j.Instance == "" || replicas > j.Nodes {
			j.Instance = t
		}
	}
	j.TimeLimit = max(j.TimeLimit, float64(p.Deadline))
	j.addGroup(min(replicas, maxNodes+1), refs...)
	j.note(podsNote)
}

type kubeJob struct {
	Parallelism, Completions *count
	Deadline                 count `yaml:"activeDeadlineSeconds"`
	Template                 struct{ Spec pod }
}

func (k *kubeJob) addTo(j *Job) { k.add(j, 1) }

func (k *kubeJob) add(j *Job, replicas int) {
	p := k.Template.Spec
	p.Deadline = cmp.Or(k.Deadline, p.Deadline)
	p.add(j, replicas*min(k.Parallelism.or(1), k.Completions.or(math.MaxInt)))
}

type jobSet struct {
	Startup struct {
		Order string `yaml:"startupPolicyOrder"`
	} `yaml:"startupPolicy"`
	Jobs []struct {
		Replicas  *count
		DependsOn []struct{} `yaml:"dependsOn"`
		Template  struct{ Spec kubeJob }
	} `yaml:"replicatedJobs"`
}

func (s *jobSet) addTo(j *Job) {
	for i, r := range s.Jobs {
		followsAnother := i > 0 && s.Startup.Order == "InOrder"
		if followsAnother || len(r.DependsOn) > 0 {
			j.note("The JobSet's jobs start one after another, but are priced as if they started together.")
		}
		r.Template.Spec.add(j, r.Replicas.or(1))
	}
}
