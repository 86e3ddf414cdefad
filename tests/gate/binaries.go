package main

import (
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strconv"

	"github.com/muster-hpc/muster/tests/internal/program"
)

// outputDir has what the gate keeps between runs.
const outputDir = "build/tests"

// raceFlags leave the compression libraries uninstrumented: their inner loops would take most of the time.
var raceFlags = []string{"-race", "-gcflags=github.com/klauspost/compress/...=-race=false", "-gcflags=compress/...=-race=false"}

// binaries are the programs of a run. They stay on disk, because Go's build cache has no linked tests, and linking all of them
// takes longer than the short tests.
type binaries struct {
	race      bool
	tests     map[string]string // by import path
	muster    string            // empty if no test needs it
	converter string            // Go's test2json
}

func newBinaries(race bool) *binaries { return &binaries{race: race, tests: map[string]string{}} }

// build brings the programs that jobs need up to date.
func (b *binaries) build(jobs []job) error {
	dir, err := filepath.Abs(outputDir)
	if err != nil {
		return err
	}
	all, err := listPackages("./...")
	if err != nil {
		return err
	}
	flags, env, kind := []string{"test", "-c", "-vet=off", "-ldflags=-s"}, os.Environ(), "plain"
	if b.race {
		flags, env, kind = append(flags, raceFlags...), append(env, "CGO_ENABLED=1"), "race"
	}
	for i, batch := range batches(all) {
		batch = slices.DeleteFunc(batch, func(importPath string) bool {
			return !slices.ContainsFunc(jobs, func(j job) bool { return j.pkg.ImportPath == importPath })
		})
		if len(batch) == 0 {
			continue
		}
		to := filepath.Join(dir, kind+strconv.Itoa(i))
		cmd := exec.Command("go", slices.Concat(flags, []string{"-o", to + "/"}, batch)...)
		cmd.Env, cmd.Stdout, cmd.Stderr = env, os.Stdout, os.Stderr
		if err := cmd.Run(); err != nil {
			return fmt.Errorf("building the tests: %w", err)
		}
		for _, importPath := range batch {
			b.tests[importPath] = filepath.Join(to, path.Base(importPath)+".test")
		}
	}
	if slices.ContainsFunc(jobs, func(j job) bool { return j.stage.wholeProgram }) {
		b.muster = filepath.Join(dir, "muster")
		if err := program.Build(b.muster); err != nil {
			return err
		}
	}
	b.converter = filepath.Join(dir, "test2json")
	_, err = output("go", "build", "-o", b.converter, "cmd/test2json")
	return err
}

// batches divides all packages into as few calls of go test -c as possible. One call cannot build two packages with the same base
// name. A package's batch names its directory, so it must not depend on which others are selected.
func batches(all []goPackage) (list [][]string) {
	seen := map[string]int{}
	for _, p := range all {
		if len(p.testFiles()) == 0 {
			continue
		}
		i := seen[path.Base(p.ImportPath)]
		seen[path.Base(p.ImportPath)]++
		if i == len(list) {
			list = append(list, nil)
		}
		list[i] = append(list[i], p.ImportPath)
	}
	return list
}
