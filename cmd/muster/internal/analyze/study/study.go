// Package study measures pulls: it generates images, pushes them, pulls them with each strategy and draws the results.
package study

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/estimate"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/internal/runmark"
)

// A Study is set up through its exported fields, then loaded, and then run or previewed.
type Study struct {
	Hosts, Strategies                 []string // by default this host, and all strategies that work here
	Launch, Out, Instance, Experiment string

	Config    *config.Config
	Open      estimate.Opener
	WriteFile func(name string, write func(io.Writer) error) error
	Log       io.Writer
	Progress  io.Writer
	Agent     *control.Client

	hosts    []string
	images   []testImage
	pending  []trial
	finished int
	events   []costmodel.Event
	failed   map[string]error // by strategy; its remaining trials are skipped
}

func (s *Study) eventsFile() string { return filepath.Join(s.Out, "events.csv") }
func (s *Study) pageFile() string   { return filepath.Join(s.Out, "study.html") }

// A trial is one image, pulled once by all hosts in one way.
type trial struct {
	image     *testImage
	strategy  string
	iteration int
	hosts     int
}

// indexedTag marks the IDs of lazy starts with an index. Those of release 0.3.0 and earlier had none.
const indexedTag = "+index"

func (r trial) id(experiment string) string {
	tag := r.image.ref[strings.LastIndexByte(r.image.ref, ':')+1:]
	if r.strategy == lazyStrategy {
		tag += indexedTag
	}
	return fmt.Sprintf("%s/%s/%s/%d-hosts/%d", experiment, r.strategy, tag, r.hosts, r.iteration)
}

// Load reads the parameter file and earlier results, and works out what remains to be measured. It changes nothing.
func (s *Study) Load(ctx context.Context, file string) error {
	p, err := readParameters(file)
	if err != nil {
		return err
	}
	if s.Launch != "" && !strings.Contains(s.Launch, "{host}") {
		return input.Errorf("--launch %q does not contain {host}", s.Launch)
	}
	if s.images, s.hosts = p.combinations, s.Hosts; len(s.hosts) == 0 {
		name, err := os.Hostname()
		if err != nil {
			return err
		}
		s.hosts = []string{name}
	}
	strategies, skipped, err := s.available(ctx)
	if err != nil {
		return err
	}
	for _, reason := range skipped {
		fmt.Fprintln(s.Log, "muster: "+reason)
	}
	if _, err := os.Stat(s.eventsFile()); s.Out != "" && !errors.Is(err, fs.ErrNotExist) {
		if s.events, err = estimate.ReadEvents(s.eventsFile()); err != nil {
			return err // a damaged file is not overwritten
		}
	}
	for i, e := range s.events {
		if e.Experiment == s.Experiment && !strings.HasPrefix(e.Image, p.URI+":") && strings.HasSuffix(e.Image, "-layers") {
			return input.Errorf("%s has results for %s, which is not in %s; give another -o or --experiment", s.eventsFile(), e.Image, p.URI)
		}
		if e.Strategy == lazyStrategy && !strings.Contains(e.Run, indexedTag) {
			s.events[i].Strategy = "muster-no-index"
		}
	}
	s.schedule(strategies, p.Iterations)
	return nil
}

func (s *Study) schedule(strategies []string, iterations int) {
	done := map[string]bool{}
	for _, e := range s.events {
		done[runmark.WithoutOriginRate(e.Run)] = true
	}
	for i := range s.images {
		for _, name := range strategies {
			r := trial{image: &s.images[i], strategy: name, hosts: len(s.hosts)}
			if !staged(name) && s.Launch == "" {
				r.hosts = 1
			}
			for r.iteration = range iterations {
				if done[r.id(s.Experiment)] {
					s.finished++
				} else {
					s.pending = append(s.pending, r)
				}
			}
		}
	}
}

// Run measures what is pending, writes the page and returns a summary of all results. If a strategy fails, the others go on, and Run
// returns their results with the error.
func (s *Study) Run(ctx context.Context) ([]Row, error) {
	if err := os.MkdirAll(s.Out, 0o755); err != nil {
		return nil, input.Errorf("%v", err)
	}
	if s.finished > 0 {
		fmt.Fprintf(s.Progress, "muster: %d pulls are taken from %s; to measure them again, give another --output\n", s.finished, s.Out)
	}
	if err := s.measure(ctx, s.pending); err != nil {
		return nil, errors.Join(err, s.failure())
	}
	if len(s.events) == 0 {
		return nil, s.failure()
	}
	shared := s.compareImages(ctx)
	if err := s.WriteFile(s.pageFile(), func(w io.Writer) error { return writePage(w, s.events, shared) }); err != nil {
		return nil, err
	}
	return summarize(s.events), s.failure()
}

// failure returns the errors of the strategies that have failed, or nil.
func (s *Study) failure() (err error) {
	for _, name := range slices.Sorted(maps.Keys(s.failed)) {
		err = errors.Join(err, s.failed[name])
	}
	return err
}

// measure saves each result at once. An image is generated and pushed when it is first needed.
func (s *Study) measure(ctx context.Context, runs []trial) error {
	began, drawn := time.Now(), time.Time{}
	bar := render.IsTerminal(s.Progress)
	s.failed = map[string]error{}
	for i, r := range runs {
		if s.failed[r.strategy] != nil {
			continue
		}
		text := fmt.Sprintf("%d of %d pulls, %s %s, %.0f s", i, len(runs), r.strategy, r.image.ref, time.Since(began).Seconds())
		switch {
		case bar:
			fmt.Fprint(s.Log, "\r\x1b[K"+render.Fit(render.Bar(float64(i)/float64(len(runs)), 24)+" "+text, render.Width(s.Log)))
		case time.Since(drawn) > render.LineEvery:
			drawn = time.Now()
			fmt.Fprintln(s.Progress, "muster: "+text)
		}
		id := r.id(s.Experiment)
		name := r.image.ref
		if staged(r.strategy) {
			r.image = r.image.fresh(fmt.Sprintf("%s-%d-%d", r.strategy, r.iteration, time.Now().Unix()))
		}
		if err := s.makeImage(ctx, r.image); err != nil {
			return fmt.Errorf("image %s: %w", r.image.ref, err)
		}
		pulls, err := s.indexAndPull(ctx, r)
		if err != nil && ctx.Err() != nil {
			return err
		}
		if err != nil {
			s.failed[r.strategy] = fmt.Errorf("%s of %s (--strategies can leave it out): %w", r.strategy, r.image.ref, err)
			continue
		}
		first := slices.MinFunc(pulls, func(a, b Pull) int { return a.Began.Compare(b.Began) }).Began
		if rate := registryRate(pulls, first, r.image.size); rate > 0 {
			id += runmark.OriginRate(rate)
		}
		for _, p := range pulls {
			s.events = append(s.events, costmodel.Event{
				Run: id, Experiment: s.Experiment, Strategy: r.strategy, Image: name, Content: costmodel.ContentApp, TotalBytes: float64(r.image.size), NewBytes: float64(r.image.size),
				UnpackedBytes: float64(r.image.unpacked), Layers: float64(r.image.Layers), ClusterNodes: r.hosts, InstanceType: s.Instance, Node: p.Host, Start: p.Began.Sub(first).Seconds(), Pull: p.Seconds,
			})
		}
		if err := s.save(); err != nil {
			return err
		}
	}
	if bar {
		fmt.Fprint(s.Log, "\r\x1b[K")
	}
	return nil
}

func (s *Study) indexAndPull(ctx context.Context, r trial) ([]Pull, error) {
	if r.strategy == lazyStrategy {
		if err := s.makeIndex(ctx, r.image); err != nil {
			return nil, fmt.Errorf("its index: %w", err)
		}
	}
	return s.pull(ctx, r)
}

// save writes all events, in place of those before.
func (s *Study) save() error {
	return s.WriteFile(s.eventsFile(), func(w io.Writer) error { return costmodel.WriteEvents(w, s.events) })
}
