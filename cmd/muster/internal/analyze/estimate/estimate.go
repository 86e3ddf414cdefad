// Package estimate turns the arguments of 'muster estimate' into a scenario of package costmodel and presents the answer.
package estimate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/jobspec"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// Options are the flags of an estimate, as typed.
type Options struct {
	Pricing
	Hosts, Time, Registry, Model, Platform string
	Times                                  int
	Measure                                bool
	Given                                  map[string]*string // by parameter; empty if not given
}

// A Result is the answer of an estimate.
type Result struct {
	Summary []Start `json:"summary"`
	costmodel.Estimation
	Model    string             `json:"model"`             // what fitted parameters were fitted on
	Accuracy costmodel.Accuracy `json:"accuracy,omitzero"` // of the model's pulls from registries
	Job      *jobspec.Job       `json:"job,omitempty"`
	RunTime  float64            `json:"run_s,omitempty"`
	Files    *FileSavings       `json:"file_sharing,omitempty"` // nil unless versions of one repository have file digests

	// Indexes describes which layer indexes exist for the images. It affects only the advice, not the figures.
	Indexes Indexes `json:"-"`

	refs            []string
	onlyDirectories bool
	pulls           bool // true if at least one image must be pulled, because it is not on the shared file system
	plainPulls      bool // true if, without muster, every node pulls at least one image
	runs            int  // number of consecutive runs on the same nodes; the figures are totals over all runs
}

// Indexes describes the layer indexes that are available for a lazy start.
type Indexes struct {
	HasLocation bool                  // index.location is set
	Surveyed    bool                  // the caller has already found an index for every image
	Exist       func(ref string) bool // reports whether an image in a registry has an index; may be nil
}

// A Start is what starting costs with one strategy. The last two figures need the length of the run.
type Start struct {
	Strategy    string  `json:"strategy"`
	Seconds     float64 `json:"seconds"`
	Cost        float64 `json:"cost_usd"` // of waiting nodes and egress
	Share       float64 `json:"share_of_run,omitempty"`
	PerNodeHour float64 `json:"pull_s_per_node_hour,omitempty"`
}

const maxPulls = 10_000

// Run estimates the start of the images, sizes or job file in args.
func Run(ctx context.Context, open Opener, args []string, o Options) (*Result, error) {
	r, err := NewRequest(args, o)
	if err != nil {
		return nil, err
	}
	if o.Times < 1 || o.Times > maxPulls/len(r.Refs) {
		return nil, input.Errorf("--times is %d; accepted are 1 to %d pulls in all", o.Times, maxPulls)
	}
	if r.noPrice != nil {
		return nil, r.noPrice
	}
	images, err := open.Images(ctx, r.Refs, o.Platform)
	if err != nil {
		return nil, err
	}
	images = r.addInitImage(ctx, open, images)
	result, err := r.Estimate(ctx, slices.Repeat(images, o.Times), costmodel.Plan{})
	if err != nil {
		return nil, err
	}
	result.refs = r.Refs
	return result, result.compareFiles(ctx, open, r.Refs, o.Platform)
}

// A Request is the flags merged with the job file, if there is one. Flags win.
type Request struct {
	Refs  []string
	Hosts int
	Names []string // of the first hosts, if --hosts is a list
	Job   *jobspec.Job

	sized    *jobspec.Job // Job on Hosts nodes, if its file can tell
	options  Options
	model    *costmodel.Model
	instance costmodel.Instance
	price    costmodel.Parameter
	noPrice  error
	runTime  float64
	notes    []string
}

// NewRequest reads the job file, the model and the catalogue. Images that are named beside a job file replace its own.
func NewRequest(args []string, o Options) (*Request, error) {
	r := &Request{options: o}
	err := r.readArguments(args)
	if err != nil {
		return nil, err
	}
	job := cmp.Or(r.Job, &jobspec.Job{})
	if strings.TrimSpace(o.Hosts) == "" {
		job.AssumeNodes()
	}
	if err := r.readHosts(job.Nodes); err != nil {
		return nil, err
	}
	r.sized = job.Resized(r.Hosts)
	r.runTime, r.notes = job.TimeLimit, slices.Concat(r.sized.Notes, r.notes)
	if o.Time != "" {
		d, err := units.ParseDuration(o.Time, 0)
		if err != nil || d <= 0 {
			return nil, input.Errorf("--time: %v", cmp.Or(err, errors.New("it must be more than 0")))
		}
		r.runTime = d.Seconds()
	}
	if r.instance, err = o.Find(job.Instance); err != nil {
		return nil, err
	}
	if r.price, r.noPrice = o.Parameter(r.instance); r.noPrice != nil && o.Pricing != (Pricing{}) {
		return nil, r.noPrice
	}
	if note := o.Note(r.instance); note != "" {
		r.notes = append(r.notes, note)
	}
	r.model, err = openModel(o.Model)
	return r, err
}

func (r *Request) readArguments(args []string) (err error) {
	for _, arg := range args {
		switch {
		case !jobspec.IsFile(arg):
			r.Refs = append(r.Refs, arg)
		case r.Job != nil:
			return input.Errorf("%s and %s are both job files; give one at a time", r.Job.File, arg)
		default:
			if r.Job, err = jobspec.Read(arg); err != nil {
				return err
			}
		}
	}
	namesImage := slices.ContainsFunc(r.Refs, func(ref string) bool { return !isSizes(ref) })
	if r.Job != nil && !namesImage {
		r.Job = r.Job.WithLastChoice()
	}
	r.nameEqualSizes()
	switch hasInitImage := r.Job != nil && r.Job.InitImage != ""; {
	case len(r.Refs) == 0:
		r.Refs, err = r.Job.Refs()
		if hasInitImage {
			r.notes = append(r.notes, jobspec.InitImageSkipped)
		}
	case hasInitImage && len(r.Refs) <= len(r.Job.Uses()):
		r.notes = append(r.notes, "The image of the Flux Operator's init container is not counted; add its name or size.")
	}
	return err
}

// readHosts reads a count or a host list. Like sbatch's --nodelist, a list may name only some of a job's nodes.
func (r *Request) readHosts(jobNodes int) (err error) {
	text := strings.TrimSpace(r.options.Hosts)
	switch {
	case text == "":
		r.Hosts = jobNodes
	case regexp.MustCompile(`^-?\d+(,\d{3})*$`).MatchString(text):
		r.Hosts, err = strconv.Atoi(strings.ReplaceAll(text, ",", ""))
	case regexp.MustCompile(`^\d+([.,eE-]\d+)?(\s.*|[kK])?$`).MatchString(text):
		err = fmt.Errorf("%.40q is neither a whole number nor a host list", text)
	default:
		r.Names, err = hostlist.Expand(hostlist.Normalize(text))
		if r.Hosts = max(jobNodes, len(r.Names)); r.Hosts > len(r.Names) {
			r.notes = append(r.notes, fmt.Sprintf("--hosts names %d of the job's %d nodes; give a number to change its size.", len(r.Names), jobNodes))
		}
	}
	switch {
	case err != nil:
		return input.Errorf("--hosts: %v", err)
	case r.Hosts < 1 && text == "" && r.Job != nil:
		return input.Errorf("%s does not fix the number of nodes: give --hosts", r.Job.File)
	case r.Hosts < 1:
		return input.Errorf("--hosts must be a number of 1 or more, or a host list")
	}
	return nil
}

// Estimate evaluates the request for its images. Costs are 0 if no price is known.
func (r *Request) Estimate(ctx context.Context, images []costmodel.Image, plan costmodel.Plan) (*Result, error) {
	images = r.withRoutes(images)
	s := costmodel.Scenario{
		Images: images, Hosts: r.Hosts, Slow: r.model.Plain().Spread.SlowShare, Model: r.model, Plan: plan,
		Registry: costmodel.Registry(r.options.Registry), Instance: r.instance.Name, ImageHosts: map[string]int{},
	}
	for _, ref := range r.Refs {
		s.Registry, s.ImageHosts[imageName(ref)] = cmp.Or(s.Registry, registryOf(ref)), r.HostsOf(ref)
	}
	s.Parameters = costmodel.Defaults(r.model, s.Registry)
	s.Parameters[costmodel.ParamPrice] = r.price
	r.instance.Apply(s.Parameters)
	if r.Job != nil && !r.Job.OnKubernetes() {
		s.Parameters.DropKubernetesRamp(r.model)
	}
	if r.options.Measure {
		if err := measureHere(ctx, s.Parameters); err != nil {
			return nil, err
		}
	}
	for _, name := range slices.Sorted(maps.Keys(r.options.Given)) {
		if text := *r.options.Given[name]; text != "" {
			value, err := parseRange(text, s.Parameters[name].Unit)
			if err != nil {
				return nil, input.Errorf("--%s: %v", name, err)
			}
			s.Parameters.Give(name, value, "--"+name+" "+text)
		}
	}
	e, err := costmodel.Estimate(s)
	if err != nil {
		return nil, err
	}
	runs := max(1, r.options.Times)
	result := &Result{Estimation: e, Model: r.model.Source, Job: r.Job, RunTime: r.runTime * float64(runs), runs: runs}
	result.Notes = append(result.Notes, r.notes...)
	result.onlyDirectories = s.OnlyDirectories()
	if slices.ContainsFunc(images, func(i costmodel.Image) bool { return i.Directory != nil }) {
		result.Notes = append(result.Notes, "Without muster, every node reads a directory from the shared file system: all of a model, and "+
			"the touched share of software. The result depends on the rates of that file system and of the nodes' disks.")
	}
	result.Notes = append(result.Notes, r.routeNotes(images)...)
	result.plainPulls = slices.ContainsFunc(images, costmodel.Image.EachNodePulls)
	result.pulls = slices.ContainsFunc(images, func(i costmodel.Image) bool { return i.Directory == nil && i.File == "" })
	if s.Parameters[costmodel.ParamRate].Origin != costmodel.Given && !result.onlyDirectories {
		result.Accuracy = r.model.Plain().Accuracy
	}
	result.summarize()
	return result, nil
}

func (r *Result) startOf(o costmodel.Outcome) Start {
	s := Start{Strategy: o.Name, Seconds: o.Slowest.Mid, Cost: o.Cost.Mid + o.EgressCost.Mid}
	if r.RunTime > 0 {
		s.Share = s.Seconds / r.RunTime
		s.PerNodeHour = 3600 * s.Share
	}
	return s
}

func (r *Result) summarize() {
	names := []string{costmodel.StrategyRegistry, costmodel.StrategyFirst, costmodel.StrategyIndexed, costmodel.StrategyKnown, costmodel.StrategyLater}
	if r.onlyDirectories {
		names = []string{costmodel.StrategyRegistry, costmodel.StrategyFirst, costmodel.StrategyKnown, costmodel.StrategyAgain}
	}
	for _, name := range names {
		r.Summary = append(r.Summary, r.startOf(r.Outcome(name)))
	}
	if ramp := r.Outcome("prestaged").Slowest; ramp.Low < ramp.High && ramp.Mid > r.Summary[1].Seconds/3 {
		r.Notes = append(r.Notes, fmt.Sprintf("Each wait includes %s until the last node is dispatched, as in the model's data; "+
			"--ramp 0 leaves that out.", units.Seconds(ramp.Mid)))
	}
}

// openModel reads a model, or returns the study's.
func openModel(file string) (*costmodel.Model, error) {
	if file == "" {
		return costmodel.Study(), nil
	}
	if _, err := os.Stat(file); err != nil {
		return nil, input.Errorf("%v: 'muster estimate fit' creates a model", err)
	}
	return input.Parse(file, costmodel.ReadModel)
}
