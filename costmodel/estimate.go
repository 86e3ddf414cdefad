package costmodel

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
)

// ErrScenario is what is wrong with a scenario: its text is one line that says what is accepted.
var ErrScenario = errors.New("cannot be estimated")

// A Layer is a compressed layer. Layers of one name are the same bytes.
type Layer struct {
	Name  string  `json:"name"` // a digest, or any name
	Bytes float64 `json:"bytes"`
}

// An Image is what one job of a sequence needs.
type Image struct {
	Name   string  `json:"name"`
	Layers []Layer `json:"layers"`
	// Directory is nil for an image that is pulled.
	Directory *Directory `json:"directory,omitempty"`
	// File is empty unless the image is a file on the shared file system.
	File FileKind `json:"file,omitempty"`
	// Use is zero if each node pulls the image once, or mounts its file.
	Use Use `json:"use,omitzero"`
}

// Bytes of all distinct layers.
func (i Image) Bytes() float64 { return sum(distinct([]Image{i})) }

// A Scenario is what an estimate is about: hosts that need images one after another and keep what they have pulled.
type Scenario struct {
	Images     []Image
	Hosts      int
	Slow       float64 // share of hosts in the slow class
	Parameters Parameters

	// Model predicts plain pulls, and muster's first pull if it has data on that. If it is nil or the rate is [Given],
	// a plain pull takes bytes ÷ rate. Registry (see [Registry]) and Instance, both optional, select its closest runs.
	Model              *Model
	Registry, Instance string

	ImageHosts map[string]int // by name, for images that only some hosts need; the others wait for them
	Plan       Plan
}

// A Quantity is a number with the interval that the parameters' ranges give it.
type Quantity struct {
	Range
	// Main is the parameter whose range moves it most.
	Main string `json:"main_cause,omitempty"`
}

// An Outcome is what a strategy comes to, for all images of the sequence together. A job starts when its last host has the
// image, so all hosts wait as long as the slowest.
type Outcome struct {
	Strategy
	Median      Quantity `json:"median_s"`                          // time to start of the median host, from its own dispatch
	Slowest     Quantity `json:"slowest_s"`                         // time to start, slowest host
	Waiting     Quantity `json:"waiting_host_s"`                    // seconds of all hosts
	NodeHours   Quantity `json:"node_hours"`                        //
	Cost        Quantity `json:"cost_usd"`                          // of the hosts while they wait
	Egress      Quantity `json:"egress_bytes"`                      // that leave the registry before the start
	Background  float64  `json:"background_egress_bytes,omitempty"` // and after it
	EgressCost  Quantity `json:"egress_cost_usd"`                   // and what they cost, NAT included
	PerImage    []Step   `json:"per_image"`
	Preparation string   `json:"preparation,omitempty"` // what must have been done before, not counted
}

// A Step is one image of the sequence.
type Step struct {
	Image    string  `json:"image"`
	Bytes    float64 `json:"bytes"`
	NewBytes float64 `json:"new_bytes"` // of layers that no image before it had
	Layers   int     `json:"layers"`
	NewLayer int     `json:"new_layers"`
	Slowest  float64 `json:"slowest_s"`
}

// Sharing is what a sequence of images gains when layers are shared, for hosts that pull from the registry at the given rate, or at that of a site's model.
type Sharing struct {
	Images      int      `json:"images"`
	Unshared    float64  `json:"bytes_if_nothing_is_shared"`
	Shared      float64  `json:"bytes_as_given"`
	Best        float64  `json:"bytes_if_all_share_the_largest"` // the largest image's: all that the others have lies in it
	SavedGiven  Quantity `json:"saved_s"`                        // as given against nothing shared
	SavedCost   Quantity `json:"saved_usd"`
	Rate        float64  `json:"rate"`                  // B/s, behind SavedGiven
	SavedStudy  float64  `json:"saved_s_at_study_rate"` // the same at the median rate that was measured
	StudyCost   float64  `json:"saved_usd_at_study_rate"`
	StudyRate   float64  `json:"study_rate"`       // B/s
	HourlyPrice float64  `json:"usd_per_hour_all"` // of all hosts
}

// An Estimation is the answer to a scenario.
type Estimation struct {
	Hosts      int         `json:"hosts"`
	Images     []Step      `json:"images"`
	Strategies []Outcome   `json:"strategies"`
	Sharing    Sharing     `json:"sharing"`
	Parameters []Parameter `json:"parameters"`
	Notes      []string    `json:"notes,omitempty"` // where the answer goes beyond the data
}

// Outcome returns the outcome of a strategy; it is zero for an unknown name.
func (e *Estimation) Outcome(strategy string) Outcome {
	if i := slices.IndexFunc(e.Strategies, func(o Outcome) bool { return o.Name == strategy }); i >= 0 {
		return e.Strategies[i]
	}
	return Outcome{}
}

func (s *Scenario) check() error {
	bad := func(format string, args ...any) error {
		return fmt.Errorf("%w: %s", ErrScenario, fmt.Sprintf(format, args...))
	}
	if s.Hosts < 1 || s.Hosts > 1e7 {
		return bad("%d nodes; the range is 1 to 10,000,000", s.Hosts)
	}
	if len(s.Images) == 0 {
		return bad("no image")
	}
	if _, ok := s.Parameters[ParamPrice]; !ok {
		return bad("no price: name an instance type (%v) or give dollars per node-hour", slices.Sorted(maps.Keys(Instances)))
	}
	for name, p := range s.Parameters {
		if !(p.Low >= 0) || !(p.Low <= p.Mid) || !(p.Mid <= p.High) || math.IsInf(p.High, 0) {
			return bad("parameter %s is %g to %g with %g between; it must be 0 or more, and in order", name, p.Low, p.High, p.Mid)
		}
		if p.Unit == "share" && p.High > 1 {
			return bad("%s is %g, but a share lies between 0 and 1; for a percentage write %g%%", name, p.High, p.High)
		}
	}
	for _, name := range []string{
		ParamRate, ParamLink, ParamOrigin, ParamSharedFS, ParamLazyRate, ParamInflate, ParamResponse, ParamMirror, ParamDisk, ParamCores,
		ParamMetadata,
	} {
		if !(s.Parameters[name].Low > 0) {
			return bad("%s must be more than 0", name)
		}
	}
	for _, i := range s.Images {
		if len(i.Layers) == 0 {
			return bad("%s has no layers: their compressed sizes are needed", i.Name)
		}
		for _, l := range i.Layers {
			if !(l.Bytes > 0) || l.Bytes > maxByteSize {
				return bad("layer %.40s of %s has %g bytes: sizes must be more than 0", l.Name, i.Name, l.Bytes)
			}
		}
	}
	return nil
}

// distinct are the sizes of the layers of images, each once.
func distinct(images []Image) map[string]float64 {
	all := map[string]float64{}
	for _, i := range images {
		for _, l := range i.Layers {
			all[l.Name] = l.Bytes
		}
	}
	return all
}

func sum(m map[string]float64) float64 {
	s := 0.0
	for _, name := range slices.Sorted(maps.Keys(m)) { // in one order: sums of floats depend on it
		s += m[name]
	}
	return s
}

// A piece is what one image of the sequence adds to what a host has.
type piece struct {
	bytes, newBytes, largest float64
	largestOfAll             float64 // of the new layers and the cached ones
	layers, newLayers, hosts int
	name                     string
	directory                *Directory
	file                     FileKind
	use                      Use

	// Seconds that the model predicts, or 0: a plain pull, the same on at most studyNodes hosts, muster's first pull.
	pull, smallPull, staged float64
	// stagedSpread is the time of the slowest host ÷ that of the median in the model's first pulls, or 0 if they do not show it.
	stagedSpread float64
	// unlimited is a plain pull without the limit of a site's registry, or 0 if that has none.
	unlimited float64
	// unrelieved is a plain pull if the nodes, and not the registry, have limited the site's pulls. It is 0 if they have not.
	unrelieved float64

	pullConverts bool // pull includes the time to make a file of the image
}

// pieces follow the caches of hosts through the sequence: by layers, of which each is pulled once.
func (s *Scenario) pieces() []piece {
	have := map[string]bool{}
	out := make([]piece, len(s.Images))
	for i, img := range s.Images {
		p := &out[i]
		p.name, p.hosts = img.Name, max(1, min(s.Hosts, cmp.Or(s.ImageHosts[img.Name], s.Hosts)))
		p.directory, p.file, p.use = img.Directory, img.File, img.Use
		own := distinct([]Image{img})
		for _, name := range slices.Sorted(maps.Keys(own)) {
			b := own[name]
			p.bytes += b
			p.layers++
			p.largestOfAll = max(p.largestOfAll, b)
			if !have[name] {
				have[name] = true
				p.newBytes += b
				p.newLayers++
				p.largest = max(p.largest, b)
			}
		}
	}
	return out
}

// pulled returns the pieces that come from a registry, omitting directories and files on the shared file system.
func pulled(ps []piece) []piece {
	return slices.DeleteFunc(slices.Clone(ps), func(p piece) bool { return p.directory != nil || p.file != "" })
}

// Estimate works out all strategies. Errors are [ErrScenario].
func Estimate(s Scenario) (Estimation, error) {
	given := s.Parameters
	s.Parameters = physicalDefaults()
	maps.Copy(s.Parameters, given)
	if err := s.check(); err != nil {
		return Estimation{}, err
	}
	ps := s.pieces()
	e := Estimation{Hosts: s.Hosts, Notes: s.predict(ps)}
	if len(pulled(ps)) > 0 {
		e.Notes = slices.Concat(e.Notes, s.fitRegistry(), s.fitLink(), s.fitSlowLink(), s.contentionNotes())
		e.Notes = append(e.Notes, s.applyGivenRate(pulled(ps))...)
	}
	for i, p := range ps {
		e.Images = append(e.Images, Step{Image: s.Images[i].Name, Bytes: p.bytes, NewBytes: p.newBytes, Layers: p.layers, NewLayer: p.newLayers})
	}
	names := slices.Sorted(maps.Keys(s.Parameters))
	for _, name := range names {
		e.Parameters = append(e.Parameters, s.Parameters[name])
	}
	for _, strategy := range s.strategies(ps) {
		e.Strategies = append(e.Strategies, s.outcome(strategy, ps, e.Images))
	}
	knownMatters := s.Hosts == 1 || e.Outcome(StrategyFirst).Slowest.Mid > 1.25*e.Outcome(StrategyKnown).Slowest.Mid
	if len(pulled(ps)) > 0 && knownMatters {
		e.Notes = append(e.Notes, "Without a published index, an image is known to the cluster only once two nodes have indexed it, in a job that outlasts its download by some seconds.")
	}
	e.Sharing = s.sharing(pulled(ps))
	return e, nil
}

func (s *Scenario) middle() values {
	v := values{}
	for name, p := range s.Parameters {
		v[name] = p.Mid
	}
	return v
}

// A trial is a strategy evaluated with one set of parameter values.
type trial struct {
	figures
	v values
}

// A sweep holds the trial at the middle of all parameters, and those at both ends of each uncertain one.
type sweep struct {
	middle trial
	ends   map[string][2]trial
}

func (s *Scenario) sweep(strategy string, images []piece) sweep {
	middle := s.middle()
	w := sweep{trial{s.evaluate(strategy, images, middle), middle}, map[string][2]trial{}}
	for name, p := range s.Parameters {
		at := func(end float64) trial {
			v := maps.Clone(middle)
			v[name] = end
			// Pulls at a measured limit have both the model's time and that of the limit's rate, so neither alone would shorten them.
			if name == ParamPullFactor && end < p.Mid {
				for _, rate := range s.measuredLimits() {
					v[rate.Name] = min(rate.High, rate.Mid*math.Sqrt(p.Mid/end))
				}
			}
			return trial{s.evaluate(strategy, images, v), v}
		}
		if p.Low < p.High {
			w.ends[name] = [2]trial{at(p.Low), at(p.High)}
		}
	}
	return w
}

// quantity returns f with its interval. The effects of the parameters are taken to be independent: their logarithms
// add up as the root of the sum of squares.
func (w sweep) quantity(f func(figures, values) float64) Quantity {
	mid := f(w.middle.figures, w.middle.v)
	q := Quantity{Range: exactly(mid)}
	var up, down, most float64
	for _, name := range slices.Sorted(maps.Keys(w.ends)) {
		ends := w.ends[name]
		a, b := f(ends[0].figures, ends[0].v), f(ends[1].figures, ends[1].v)
		if mid <= 0 {
			q.High = max(q.High, a, b)
			continue
		}
		high, low := math.Log(max(a, b, mid)/mid), math.Log(max(min(a, b, mid)/mid, 1e-9))
		up, down = up+high*high, down+low*low
		q.Low, q.High = mid*math.Exp(-math.Sqrt(down)), mid*math.Exp(math.Sqrt(up))
		if high-low > most+1e-9 {
			most, q.Main = high-low, name
		}
	}
	return q
}

func (s *Scenario) outcome(strategy Strategy, ps []piece, images []Step) Outcome {
	w := s.sweep(strategy.Name, ps)
	o := Outcome{Strategy: strategy, PerImage: slices.Clone(images), Background: w.middle.background, Preparation: preparations[strategy.Name]}
	if strategy.Name == StrategyKnown && len(pulled(ps)) > 0 {
		o.Preparation += ", on two or more of them if no index is published"
	}
	for i, t := range w.middle.steps {
		o.PerImage[i].Slowest = t
	}
	n := float64(s.Hosts)
	of := w.quantity
	o.Median = of(func(f figures, _ values) float64 { return f.median })
	o.Slowest = of(func(f figures, _ values) float64 { return f.slowest })
	o.Waiting = of(func(f figures, _ values) float64 { return f.slowest * n })
	o.NodeHours = of(func(f figures, _ values) float64 { return f.slowest * n / 3600 })
	o.Cost = of(func(f figures, v values) float64 { return f.slowest * n / 3600 * v[ParamPrice] })
	o.Egress = of(func(f figures, _ values) float64 { return f.egress })
	o.EgressCost = of(func(f figures, v values) float64 {
		return (f.egress + f.background) * (v[ParamEgress]/1e9 + v[ParamNAT]/(1<<30))
	})
	return o
}

// StudyRate is compressed bytes per second and host of real pulls above 200 MB at the 10th, 50th and 90th percentile of the whole
// study (1,180 runs; the part that is in this repository says 22, 30 and 47 MB/s).
var StudyRate = Range{22e6, 31.5e6, 46e6}

// plainRate returns the rate at which a host pulls some images. With a site's model, that is the rate of its estimate.
func (s *Scenario) plainRate(ps []piece) Range {
	rate := s.Parameters[ParamRate]
	if s.Model == nil || s.Model == Study() || rate.Origin == Given {
		return rate.Range
	}
	var bytes float64
	pulls := pulled(ps)
	for i, p := range pulls { // shared layers shorten neither a conversion nor later unpacking
		pulls[i].hosts, pulls[i].use = p.pullers(), Use{PullsPerNode: p.use.PullsPerNode}
		bytes += p.newBytes
	}
	again := *s // predict scales some parameters
	again.Parameters = maps.Clone(s.Parameters)
	again.predict(pulls)
	t := s.sweep(StrategyRegistry, pulls).quantity(func(f figures, _ values) float64 { return f.median })
	if t.Low <= 0 {
		return rate.Range
	}
	return Range{bytes / t.High, bytes / t.Mid, bytes / t.Low}
}

// sharing compares the sequence with one that shares nothing. Only bytes and the rate count: no ramp and no slow hosts.
func (s *Scenario) sharing(ps []piece) Sharing {
	sh := Sharing{Images: len(ps), StudyRate: StudyRate.Mid, HourlyPrice: s.Parameters[ParamPrice].Mid * float64(s.Hosts)}
	for _, p := range ps {
		sh.Unshared += p.bytes
		sh.Shared += p.newBytes
		sh.Best = max(sh.Best, p.bytes)
	}
	more := sh.Unshared - sh.Shared
	rate := s.plainRate(ps)
	sh.Rate = rate.Mid
	sh.SavedGiven = Quantity{Range: Range{more / rate.High, more / rate.Mid, more / rate.Low}}
	hours := func(seconds float64) float64 { return seconds / 3600 * sh.HourlyPrice }
	sh.SavedCost = Quantity{Range: Range{hours(sh.SavedGiven.Low), hours(sh.SavedGiven.Mid), hours(sh.SavedGiven.High)}}
	sh.SavedStudy = more / StudyRate.Mid
	sh.StudyCost = hours(sh.SavedStudy)
	return sh
}
