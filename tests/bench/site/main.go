// Site measures job starts as a site sees them: default settings, a real PyTorch image, fast links between the nodes,
// and a distant registry (50 ms per request, 60 MB/s per response, 250 MB/s in total).
//
// Times are given in T, the image's size divided by the registry's total rate. Overhead is the time to the first output
// on the slowest node, minus that of the same command from a plain directory on as many nodes in the same round.
package main

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	benchlab "github.com/muster-hpc/muster/tests/bench/lab"
	"github.com/muster-hpc/muster/tests/bench/report"
	"github.com/muster-hpc/muster/tests/cluster/lab"
)

const (
	latency      = 50 * time.Millisecond
	responseRate = 60e6
	totalRate    = 250e6
)

var (
	binary   = flag.String("muster", "build/muster", "the binary to measure")
	baseline = flag.String("baseline", "", "another binary, which takes turns with the first; the times are also reported as ratios to its times")
	layout   = flag.String("image", "", "OCI layout of the image; by default PyTorch on Debian")
	command  = flag.String("command", `/opt/conda/bin/python -B -c 'import torch; print(torch.ones(3).sum())'`, "shell command to run in the image")
	rounds   = flag.Int("rounds", 3, "rounds; the medians are reported")
	only     = flag.String("only", "profile,index,nothing,profile-one,index-one,nothing-one,location,second,rebuilt,complete,run,cpu,interference,containerd,size,prolog,cores,responses,pause,prefetch,gpu,gpu-containerd,gpu-enroot", "scenarios to run")
	set      = flag.String("set", "", "agent settings, as KEY=VALUE separated by spaces")
	name     = flag.String("name", "site", "name of the results in build/bench")
	verbose  = flag.Bool("v", false, "print each node's phases, the registry's requests and each round's figures")
)

var scenarios = map[string]func(*site) error{
	"profile":         func(s *site) error { return s.firstJob(profiled, 1) },
	"index":           func(s *site) error { return s.firstJob(indexed, 1.5) },
	"nothing":         func(s *site) error { return s.firstJob(bare, 2.4) },
	"profile-one":     func(s *site) error { return s.oneNode(profiled, 0, 0) },
	"index-one":       func(s *site) error { return s.oneNode(indexed, 0, 1.2) },
	"nothing-one":     func(s *site) error { return s.oneNode(bare, 1.7, 0) },
	"location":        (*site).afterScalingToZero,
	"second":          (*site).secondJob,
	"rebuilt":         (*site).rebuiltJob,
	"complete":        (*site).busyHolders,
	"run":             (*site).firstRun,
	"cpu":             (*site).cpu,
	"interference":    (*site).interference,
	"containerd":      (*site).containerd,
	"containerd-one":  func(s *site) error { return s.containerdOnOneNode("containerd", false) },
	"containerd-pigz": func(s *site) error { return s.containerdOnOneNode("containerd with pigz", true) },
	"size":            (*site).tenfold,
	"prolog":          (*site).prolog,
	"apptainer":       func(s *site) error { return s.asUser(s.apptainer) },
	"shell":           (*site).firstShell,
	"wrapper":         (*site).firstWrappedShell,
	"pull":            (*site).firstPull,
	"cores":           (*site).manyCores,
	"responses":       (*site).slowResponses,
	"pause":           (*site).afterPause,
	"prefetch":        (*site).prefetchLists,
	"gpu":             (*site).gpuStarts,
	"gpu-containerd":  (*site).gpuWithContainerd,
	"gpu-enroot":      (*site).gpuWithEnroot,
}

// withoutMuster are scenarios that a baseline need not repeat.
var withoutMuster = []string{"gpu-containerd", "gpu-enroot"}

func main() {
	flag.Parse()
	benchlab.KeepNoIndexes()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench-site:", err)
		os.Exit(1)
	}
}

// A subject is a binary that is measured, with its own indexes of the image.
type subject struct {
	image   *image
	results *results
}

func run(ctx context.Context) error {
	binaries := []string{*binary}
	if *baseline != "" {
		binaries = append(binaries, *baseline)
	}
	var subjects []subject
	for _, path := range binaries {
		img, err := prepare(ctx, path)
		if err != nil {
			return err
		}
		res := &results{values: map[string][]float64{}}
		res.add("image", float64(img.size)/1e6, "MB", 0)
		res.add("T", img.unit().Seconds(), "s", 0)
		subjects = append(subjects, subject{img, res})
	}
	for range *rounds {
		for name := range strings.SplitSeq(*only, ",") {
			for _, s := range subjects {
				if err := measure(ctx, name, s.image, s.results); err != nil {
					return fmt.Errorf("%s with %s: %w", name, s.image.binary, err)
				}
				if slices.Contains(withoutMuster, name) {
					break
				}
			}
		}
	}
	rows := subjects[0].results.medians()
	if *baseline != "" {
		rows = append(rows, subjects[0].results.ratiosTo(subjects[1].results)...)
	}
	if _, err := report.Write(os.Stdout, *name, rows); err != nil {
		return err
	}
	return writeChart("build/bench/"+*name+".svg", rows)
}

// measure runs one scenario on a new cluster with empty caches.
func measure(ctx context.Context, name string, img *image, res *results) error {
	scenario := scenarios[name]
	if scenario == nil {
		return fmt.Errorf("no such scenario; choose from %v", slices.Sorted(maps.Keys(scenarios)))
	}
	ctx, cancel := context.WithTimeout(ctx, 20*time.Minute)
	defer cancel()
	l, err := lab.New(ctx, lab.Options{Hosts: 4, Binary: img.binary, Upstream: distant(img.registry)})
	if err != nil {
		return err
	}
	defer l.Close()
	l.Origin.SetRate(totalRate)
	l.Origin.SetConnRate(responseRate)
	s := &site{Lab: l, results: res, ctx: ctx, image: img}
	if err := s.startAgents(l.Hosts); err != nil {
		return err
	}
	syscall.Sync()
	benchlab.TouchFreeMemory(6 * img.size)
	return scenario(s)
}

// results collects the figures of all rounds.
type results struct {
	figures []figure
	values  map[string][]float64
}

type figure struct {
	name, unit string
	limit      float64 // 0: no target
}

func (r *results) add(name string, value float64, unit string, limit float64) {
	if r.values[name] == nil {
		r.figures = append(r.figures, figure{name, unit, limit})
	}
	r.values[name] = append(r.values[name], value)
	if *verbose {
		fmt.Printf("%s: %.4g %s\n", name, value, unit)
	}
}

func (r *results) medians() (rows []report.Row) {
	for _, f := range r.figures {
		if v := report.Median(r.values[f.name]); f.limit > 0 {
			rows = append(rows, report.AtMost(f.name, v, f.unit, f.limit))
		} else {
			rows = append(rows, report.Figure(f.name, v, f.unit))
		}
	}
	return rows
}

// ratiosTo divides the median of each cost by that of the baseline. Of a ratio with a target, it gives the baseline's own.
func (r *results) ratiosTo(baseline *results) (rows []report.Row) {
	for _, f := range r.figures {
		theirs := report.Median(baseline.values[f.name])
		if f.unit == "" && f.limit > 0 {
			rows = append(rows, report.Figure("baseline: "+f.name, theirs, ""))
		}
		if theirs > 0 && slices.Contains([]string{"s", "T", "s/GB", "MiB", "reads"}, f.unit) {
			rows = append(rows, report.Figure("ratio to the baseline: "+f.name, report.Median(r.values[f.name])/theirs, ""))
		}
	}
	return rows
}
