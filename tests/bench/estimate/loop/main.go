// Loop checks that a site's estimate agrees with its later report. Behind each of three registries, it measures plain pulls with
// 'muster study', fits a model, and estimates muster's first pull of a larger image on more nodes. It then stages that image and
// reads the job's report. The estimate is told nothing about the registry.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/tests/bench/report"
	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

var binary = flag.String("muster", "build/muster", "the binary under test")

const (
	nodes      = 3
	layers     = 4
	layerBytes = 10e6
	parameters = "uri: " + lab.OriginAddr + "/study\nsizes: [{total: 6MB}, {total: 20MB}]\nlayers: [{exact: 4}]\niterations: 1\n"
)

// A setting describes a registry. Rates are in bytes per second; 0 means no limit.
type setting struct {
	name            string
	total, response int64
	latency         time.Duration
}

var settings = []setting{
	{name: "slow link", total: 3e6},
	{name: "distant", total: 6e6, latency: 100 * time.Millisecond},
	{name: "slow responses", total: 10e6, response: 1e6},
}

func main() {
	flag.Parse()
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "bench-loop:", err)
		os.Exit(1)
	}
}

func run() (err error) {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if *binary, err = filepath.Abs(*binary); err != nil {
		return err
	}
	var rows []report.Row
	for _, s := range settings {
		estimated, reported, err := s.measure(ctx)
		if err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
		rows = append(rows,
			report.Figure(s.name+": reported", reported, "s"),
			report.Figure(s.name+": estimated", estimated.Mid, "s"),
			report.AtMost(s.name+": lower end", estimated.Low, "s", reported),
			report.AtLeast(s.name+": upper end", estimated.High, "s", reported),
			report.AtMost(s.name+": upper / lower end", estimated.High/estimated.Low, "", 3))
	}
	_, err = report.Write(os.Stdout, "loop", rows)
	return err
}

// measure returns the estimated and the reported wait of a node, on a new cluster.
func (s setting) measure(ctx context.Context) (estimated costmodel.Range, reported float64, err error) {
	l, err := lab.New(ctx, lab.Options{Hosts: nodes, Binary: *binary})
	if err != nil {
		return estimated, 0, err
	}
	defer l.Close()
	l.Origin.SetRate(s.total)
	l.Origin.SetConnRate(s.response)
	l.Origin.Inject(registry.Match{}, 0, registry.Delay(s.latency))
	c := site{l}
	ref, err := c.pushImage(ctx)
	if err != nil {
		return estimated, 0, err
	}
	if estimated, err = c.estimate(ctx, ref); err != nil {
		return estimated, 0, err
	}
	reported, err = c.runJob(ctx, ref)
	return estimated, reported, err
}

// A site runs the commands of an administrator.
type site struct{ *lab.Lab }

// muster runs a command on the first node, and decodes its JSON into result.
func (s site) muster(ctx context.Context, result any, args ...string) error {
	out, errs, code, err := s.Hosts[0].Muster(ctx, append(args, "--json")...)
	if err != nil || code != 0 {
		return fmt.Errorf("muster %s: exit code %d, %v: %s", strings.Join(args, " "), code, err, errs)
	}
	return json.Unmarshal([]byte(out), result)
}

func (s site) pushImage(ctx context.Context) (ref string, err error) {
	var img images.Image
	for i := range layers {
		data := make([]byte, layerBytes)
		_, _ = rand.NewChaCha8([32]byte{byte(i)}).Read(data)
		img.Layers = append(img.Layers, images.Layer(images.File(fmt.Sprint("data", i), string(data))))
	}
	layout := filepath.Join(s.Dir, "layout")
	if err := images.WriteImage(layout, img); err != nil {
		return "", err
	}
	return s.Push(ctx, "app", layout)
}

// estimate fits a model on one and two simultaneous plain pulls. The job runs no program, and its nodes share this machine's cores.
func (s site) estimate(ctx context.Context, ref string) (none costmodel.Range, err error) {
	dir := s.Hosts[0].Dir
	file, model := dir+"/study.yaml", dir+"/site.json"
	if err := os.WriteFile(file, []byte(parameters), 0o644); err != nil {
		return none, err
	}
	for _, args := range [][]string{
		{"study", file, "-o", dir, "--strategies", "skopeo-umoci"},
		{"study", file, "-o", dir, "--strategies", "skopeo-umoci", "--hosts", "n[1-2]", "--launch", "env HOST={host}"},
		{"estimate", "fit", dir + "/events.csv", "-o", model},
	} {
		if err := s.muster(ctx, new(any), args...); err != nil {
			return none, err
		}
	}
	var e costmodel.Estimation
	err = s.muster(ctx, &e, "estimate", ref, "--model", model, "--price", "1", "--touched", "0",
		"--hosts", fmt.Sprint(nodes), "--node-cores", fmt.Sprintf("%.2f", float64(runtime.NumCPU())/nodes))
	return e.Outcome(costmodel.StrategyFirst).Slowest.Range, err
}

func (s site) runJob(ctx context.Context, ref string) (wait float64, err error) {
	if err := s.Start(ctx, lab.StartOptions{}); err != nil {
		return 0, err
	}
	if err := s.muster(ctx, new(any), "stage", ref, "--job", "loop", "--hosts", s.Names(), "--ready", "mounted"); err != nil {
		return 0, err
	}
	var reports []struct{ NodeSeconds float64 }
	err = s.muster(ctx, &reports, "report", "loop")
	for _, r := range reports {
		wait += r.NodeSeconds / nodes
	}
	return wait, err
}
