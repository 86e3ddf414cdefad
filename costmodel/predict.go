package costmodel

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
)

// A predictor answers for the runs of a model that resemble a scenario. A user does not know the study's name for a
// set-up (experiment, strategy, instance type), so the prediction is the mean over all set-ups that match what is known.
type predictor struct {
	model  *Model
	setups []setup
	images map[string]bool

	// What the data covers.
	nodes int
	sizes sizeRange
}

type setup struct {
	run              // any one of its runs
	layers []float64 // of each run
	nodes  []int
	sizes  sizeRange // of the runs that share its formula
}

// weight counts a set-up's runs, each the less the further its cluster size is from nodes.
func (s setup) weight(nodes int) (sum float64) {
	for _, n := range s.nodes {
		ratio := float64(min(n, nodes)) / float64(max(n, nodes))
		sum += ratio * ratio
	}
	return sum
}

type sizeRange struct{ low, high float64 }

func (r sizeRange) with(bytes float64) sizeRange {
	return sizeRange{min(cmp.Or(r.low, bytes), bytes), max(r.high, bytes)}
}

// sizeMargin is how far beyond the measured sizes a formula is trusted. Further out, time is proportional to size.
const sizeMargin = 1.25

func (r sizeRange) clamp(bytes float64) float64 {
	return min(max(bytes, r.low/sizeMargin), r.high*sizeMargin)
}

func byMuster(strategy string) bool { return registry(strategy) == "muster" }

// plain reports whether every node pulled and unpacked an application image by itself.
func (r *run) plain() bool {
	return r.Content == ContentApp && r.New > 0 && !byMuster(r.Strategy) && !mounting(r.Strategy)
}

// The strategies of runs in which muster has fetched only the startup working set, and certainly the whole image.
const (
	lazyStart     = "muster-lazy"
	completeStart = "muster-complete"
)

// conversion is the strategy of a job's pull to a file, which says nothing about a start.
const conversion = "muster-pull"

// staged reports whether muster transferred the whole image during a run.
func (m *Model) staged(r *run) bool {
	return r.Content == ContentApp && r.New > 0 && byMuster(r.Strategy) && r.Strategy != lazyStart && !m.mounts(r)
}

// Plain returns the model that plain pulls are predicted with: m, or the study's if m was fitted without any.
func (m *Model) Plain() *Model {
	if len(m.Runs) == 0 || slices.ContainsFunc(m.Runs, func(l learned) bool { return l.plain() }) {
		return m
	}
	return Study()
}

// predictor returns nil if the model has no run of that kind.
func (m *Model) predictor(kind func(*run) bool, from, instance string) *predictor {
	p := &predictor{model: m, images: map[string]bool{}}
	var runs []*run
	sizes := map[string]sizeRange{}
	for i := range m.Runs {
		if r := &m.Runs[i].run; kind(r) {
			runs = append(runs, r)
			p.images[r.Image] = true
			sizes[formulaKey(r, false)] = sizes[formulaKey(r, false)].with(r.New)
		}
	}
	if len(runs) == 0 {
		return nil
	}
	for _, differs := range []func(*run) bool{
		func(r *run) bool { return !strings.EqualFold(registry(r.Strategy), registry(from)) },
		func(r *run) bool { return instanceKey(r.Instance) != instanceKey(instance) },
	} {
		if matching := slices.DeleteFunc(slices.Clone(runs), differs); len(matching) > 0 {
			runs = matching
		}
	}
	for _, r := range runs {
		i := slices.IndexFunc(p.setups, func(s setup) bool {
			return s.Experiment == r.Experiment && s.Strategy == r.Strategy && s.Instance == r.Instance
		})
		if i < 0 {
			i, p.setups = len(p.setups), append(p.setups, setup{run: *r, sizes: sizes[formulaKey(r, false)]})
		}
		p.setups[i].layers = append(p.setups[i].layers, r.Layers)
		p.setups[i].nodes = append(p.setups[i].nodes, r.Nodes)
		p.nodes, p.sizes = max(p.nodes, r.Nodes), p.sizes.with(r.New)
	}
	return p
}

// imageName returns the name that the model knows an image by, which may lack registry and organisation.
func (p *predictor) imageName(name string) string {
	for rest, more := name, true; more; _, rest, more = strings.Cut(rest, "/") {
		if p.images[rest] {
			return rest
		}
	}
	return name
}

// apptainerPull is the strategy of a study's pulls that include the conversion to a SIF.
const apptainerPull = "apptainer"

// isRuntime reports whether a strategy names a study's container runtime, where others name a registry.
func isRuntime(strategy string) bool {
	return slices.Contains([]string{apptainerPull, "containerd", "podman", "skopeo-umoci"}, strategy)
}

// setupsFor returns the set-ups that convert the image if its job does, and the others if not. If there are none, all count.
func (p *predictor) setupsFor(image piece) []setup {
	matching := slices.DeleteFunc(slices.Clone(p.setups), func(s setup) bool { return (s.Strategy == apptainerPull) != image.use.converts() })
	if len(matching) == 0 {
		return p.setups
	}
	return matching
}

// includesConversion reports whether the time that p predicts for an image is that of its conversion too. p may be nil.
func (p *predictor) includesConversion(image piece) bool {
	return p != nil && p.setupsFor(image)[0].Strategy == apptainerPull
}

// averaged returns a note if a site's plain pulls are predicted from several strategies, or from an unsuitable one.
func (p *predictor) averaged(images []piece) []string {
	for _, image := range images {
		strategies := map[string]bool{}
		for _, s := range p.setupsFor(image) {
			strategies[s.Strategy] = true
		}
		if strategies[apptainerPull] && !image.use.converts() {
			return []string{"The model's plain pulls are Apptainer's, which include a conversion that other runtimes do not need."}
		}
		if len(strategies) > 1 && p.model != Study() {
			return []string{fmt.Sprintf("Plain pulls are an average of %.200s; for one of them, fit a model on its rows alone.",
				strings.Join(slices.Sorted(maps.Keys(strategies)), ", "))}
		}
	}
	return nil
}

// seconds predicts the median node's time. It is 0 for a nil predictor.
func (p *predictor) seconds(image piece, nodes int) float64 {
	if p == nil || image.newBytes == 0 {
		return 0
	}
	var sum, weights float64
	for _, s := range p.setupsFor(image) {
		r := s.run
		r.Image = p.imageName(image.name)
		r.Nodes = max(nodes, slices.Min(s.nodes)) // nothing shows that still smaller clusters are faster
		r.New = s.sizes.clamp(image.newBytes)
		scale := image.newBytes / r.New
		r.Total = image.bytes / scale
		if r.Layers = median(s.layers); r.Layers > 0 && image.layers > 1 { // a bare size says nothing about layers
			r.Layers = float64(image.layers)
		}
		weight := s.weight(nodes)
		weights += weight
		sum += weight * (p.model.predictAs(&r, false) + math.Log(scale))
	}
	return math.Exp(sum / weights)
}

// extrapolation says where images lie beyond the data.
func (p *predictor) extrapolation(what string, images []piece) (notes []string) {
	if slices.ContainsFunc(images, func(i piece) bool { return i.hosts > p.nodes }) {
		notes = append(notes, fmt.Sprintf("Extrapolated: the data on %s ends at %s.", what, countNodes(p.nodes)))
	}
	fewest := p.nodes
	for _, s := range p.setups {
		fewest = min(fewest, slices.Min(s.nodes))
	}
	if p.model != Study() && slices.ContainsFunc(images, func(i piece) bool { return 2*i.hosts <= fewest }) {
		notes = append(notes, fmt.Sprintf("Extrapolated: the data on %s begins at %d nodes.", what, fewest))
	}
	if slices.ContainsFunc(images, func(i piece) bool { return i.newBytes > 0 && p.sizes.clamp(i.newBytes) != i.newBytes }) {
		notes = append(notes, fmt.Sprintf("Extrapolated: the data on %s covers images of %.3g to %.3g GB.",
			what, p.sizes.low/1e9, p.sizes.high/1e9))
	}
	return notes
}

func countNodes(n int) string {
	if n == 1 {
		return "1 node"
	}
	return fmt.Sprintf("%d nodes", n)
}
