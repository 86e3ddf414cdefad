package main

import (
	"fmt"
	"math/rand/v2"
	"net/http/httptest"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// tenfold completes two synthetic images without an index on two nodes. The second has ten times the bytes and files.
func (s *site) tenfold() error {
	server := httptest.NewServer(s.image.registry)
	defer server.Close()
	var took []time.Duration
	for _, files := range []int{1500, 15000} {
		name := fmt.Sprint("files", files)
		layout := filepath.Join(s.image.cache, name)
		if err := once(layout, func(dir string) error { return buildSynthetic(dir, files) }); err != nil {
			return err
		}
		if _, err := registry.Push(s.ctx, fmt.Sprintf("%s/%s:latest", server.Listener.Addr(), name), layout, ""); err != nil {
			return err
		}
		j, err := s.prologs(name, name, s.Hosts[:2], control.Complete)
		if err == nil {
			_, err = j.nodes[0].Agent().Unstage(s.ctx, control.UnstageRequest{Job: name})
		}
		if err != nil {
			return err
		}
		took = append(took, j.took)
	}
	s.add("size: the smaller image, complete", took[0].Seconds(), "s", 0)
	s.add("size: ten times the image / once", float64(took[1])/float64(took[0]), "", 12)
	return nil
}

// buildSynthetic writes an image of one layer with files of 64 KiB, which compress to half.
func buildSynthetic(dir string, files int) error {
	source := rand.NewChaCha8([32]byte{byte(files), byte(files >> 8)})
	entries := []images.Entry{images.Dir("data")}
	content := make([]byte, 64<<10)
	for i := range files {
		_, _ = source.Read(content[:len(content)/2])
		entries = append(entries, images.File(fmt.Sprintf("data/%05d", i), string(content)))
	}
	return images.WriteLayout(dir, images.Layer(entries...))
}

// prolog runs the agent's BenchmarkProlog, since no lab has 10,000 nodes.
func (s *site) prolog() error {
	out, err := exec.CommandContext(s.ctx, "go", "test", "-run=^$", "-bench=^BenchmarkProlog$", "./agent/internal/swarm").CombinedOutput()
	found := regexp.MustCompile(`(\d+) ns/op`).FindSubmatch(out)
	if err != nil || found == nil {
		return fmt.Errorf("BenchmarkProlog (%v): %s", err, out)
	}
	ns, err := strconv.ParseFloat(string(found[1]), 64)
	s.add("prolog: own work with 10,000 names", ns/1e6, "ms", 50)
	return err
}
