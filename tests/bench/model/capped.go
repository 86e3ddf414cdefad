package main

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/bench/report"
	"github.com/muster-hpc/muster/tests/images"
)

const (
	stageRate   = 20e6 // bytes per second
	cappedNodes = 3
	cappedCores = "64"
)

type cappedCase struct {
	name     string
	files    int
	registry bool
	indexer  string // the binary that attaches an index, if any
	bytes    int64
	least    float64 // 0: no target
}

// capped stands in for large nodes: every stream, writer and hash of the agents is capped at one low rate, so their
// throughput divided by that rate tells how many run at a time. It uses half of the model's size.
func capped(ctx context.Context, o options) (rows []report.Row, err error) {
	dir, err := os.MkdirTemp("", "capped")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	uncapped := o.muster
	o.muster, o.bytes = filepath.Join(dir, "muster"), o.bytes/2
	limit := stageRate / o.slowdown
	flag := fmt.Sprint("-X github.com/muster-hpc/muster/agent/internal/stagecap.rate=", limit)
	if out, err := exec.CommandContext(ctx, "go", "build", "-tags", "stagecap", "-ldflags", flag, "-o", o.muster, "./cmd/muster").CombinedOutput(); err != nil {
		return nil, fmt.Errorf("%w: %s", err, out)
	}
	for _, c := range []cappedCase{
		{name: "16 files in a registry", files: 16, registry: true, bytes: o.bytes, least: 8},
		{name: "16 files in a directory", files: 16, bytes: o.bytes, least: 8},
		{name: "one file in a directory", files: 1, bytes: o.bytes, least: 4},
		{name: "one file in a registry, indexed", files: 1, registry: true, indexer: uncapped, bytes: o.bytes, least: 4},
		{name: "one file in a registry", files: 1, registry: true, bytes: o.bytes / 16}, // its first SHA-256 cannot be divided
	} {
		rate, cores, err := cappedThroughput(ctx, o, c)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", c.name, err)
		}
		name := "throughput ÷ the cap of each stage: " + c.name
		if c.least > 0 {
			rows = append(rows, report.AtLeast(name, rate/limit, "×", c.least))
		} else {
			rows = append(rows, report.Figure(name, rate/limit, "×"))
		}
		rows = append(rows, report.Figure("busy cores: "+c.name, 100*cores, "%"))
	}
	return rows, nil
}

// cappedThroughput returns the bytes per second at which a model becomes complete on all nodes, and how busy the
// machine was.
func cappedThroughput(ctx context.Context, o options, c cappedCase) (rate, cores float64, _ error) {
	s, err := withEnv("GOMAXPROCS", cappedCores, func() (*site, error) { return newSite(ctx, o, cappedNodes) })
	if err != nil {
		return 0, 0, err
	}
	defer s.Close()
	model := filepath.Join(s.Dir, "model") // not on s.fs, whose FUSE server would take the two cores
	if c.registry {
		model, err = s.pushModel(ctx, c.files, c.bytes)
	} else {
		err = writeModel(model, c.files, c.bytes)
	}
	if err == nil && c.indexer != "" {
		err = s.pushIndex(ctx, c.indexer)
	}
	if err != nil {
		return 0, 0, err
	}
	syscall.Sync()
	busy := startCPUMeter()
	r, _, err := s.stage(ctx, model, "model", control.Complete)
	if err != nil {
		return 0, 0, err
	}
	return float64(c.bytes) / r.Makespan.Seconds(), busy.share(), nil
}

// withEnv starts a site whose agents have a variable set.
func withEnv(name, value string, start func() (*site, error)) (*site, error) {
	if err := os.Setenv(name, value); err != nil {
		return nil, err
	}
	defer os.Unsetenv(name)
	return start()
}

// pushModel is writeModel for an artifact in the registry.
func (s *site) pushModel(ctx context.Context, shards int, bytes int64) (ref string, err error) {
	layout, random := filepath.Join(s.Dir, "layout"), rand.NewChaCha8([32]byte{})
	defer os.RemoveAll(layout)
	var layers []images.ArtifactLayer
	for i := range shards {
		layers = append(layers, images.ArtifactLayer{
			MediaType: "application/octet-stream", Content: io.LimitReader(random, bytes/int64(shards)),
			Annotations: map[string]string{"org.opencontainers.image.title": fmt.Sprint(i, ".safetensors")},
		})
	}
	config := images.ArtifactLayer{MediaType: "application/vnd.oci.empty.v1+json", Content: strings.NewReader("{}")}
	if err := images.WriteArtifact(layout, config, layers...); err != nil {
		return "", err
	}
	return s.Push(ctx, "model", layout)
}

// pushIndex attaches an index to what pushModel has pushed.
func (s *site) pushIndex(ctx context.Context, muster string) error {
	store := filepath.Join(s.Dir, "indexing")
	defer os.RemoveAll(store)
	out, err := exec.CommandContext(ctx, muster, "--store-dir", store, "index", "push", s.Direct()+"/model").CombinedOutput()
	if err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}
