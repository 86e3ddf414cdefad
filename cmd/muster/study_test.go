package main

import (
	"encoding/json"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-containerregistry/pkg/crane"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/estimate"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/study"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// A study makes its images, pulls them by what there is, and goes on where it was.
func TestStudy(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	p := c.registry()
	file, out := filepath.Join(c.dir, "study.yaml"), filepath.Join(c.dir, "out")
	// As container-crafter has it, with sizes that are no whole numbers.
	if err := os.WriteFile(file, []byte("uri: "+p.Addr+"/study\nsizes:\n  - total: 300000.5\n  - total: 900000\nlayers:\n  - exact: 2\n  - exact: 5\niterations: 2\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	args := []string{"study", file, "-o", out, "--strategies", "muster-lazy", "--instance", "here", "--json"}
	var rows []study.Row
	if err := json.Unmarshal([]byte(c.ok(args...)), &rows); err != nil || len(rows) != 4 {
		t.Fatalf("%+v, %v", rows, err)
	}
	for _, r := range rows {
		if r.Pulls != 2 || r.Hosts != 1 || r.Median <= 0 || r.Slowest < r.Median {
			t.Errorf("%+v", r)
		}
		if want := 300_000.0; r.Bytes < want*0.9 || r.Bytes > 900_000*1.3 {
			t.Errorf("an image of %.0f bytes", r.Bytes)
		}
	}
	events, err := estimate.ReadEvents(filepath.Join(out, "events.csv"))
	if err != nil || len(events) != 8 {
		t.Fatalf("%d events, %v", len(events), err)
	}
	if e := events[0]; e.Layers != 2 || e.UnpackedBytes < 1.5*e.TotalBytes || e.UnpackedBytes > 5*e.TotalBytes || e.InstanceType != "here" || e.ClusterNodes != 1 {
		t.Errorf("%+v", e)
	}
	page, err := os.ReadFile(filepath.Join(out, "study.html"))
	if err != nil || strings.Count(string(page), "<svg") != 4 { // by strategy, size and layers; what they share
		t.Errorf("%d charts, %v", strings.Count(string(page), "<svg"), err)
	}

	// The second half is lost: only that is measured again.
	if err := writeFile(filepath.Join(out, "events.csv"), func(w io.Writer) error { return costmodel.WriteEvents(w, events[:4]) }); err != nil {
		t.Fatal(err)
	}
	c.ok(args...)
	again, err := estimate.ReadEvents(filepath.Join(out, "events.csv"))
	if err != nil || len(again) != 8 || again[3].Pull != events[3].Pull || again[6].Pull == events[6].Pull {
		t.Errorf("%d events, %v", len(again), err)
	}
	c.ok("estimate", "fit", filepath.Join(out, "events.csv"), "-o", filepath.Join(c.dir, "model"))
}

// Every strategy that Debian has the programs of really pulls, and leaves nothing.
func TestStudyStrategies(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	p := c.registry()
	file, out := filepath.Join(c.dir, "study.yaml"), filepath.Join(c.dir, "out")
	if err := os.WriteFile(file, []byte("uri: "+p.Addr+"/study\nsizes: [{total: 300000}]\nlayers: [{exact: 2}]\niterations: 1\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	work := filepath.Join(c.dir, "work")
	if err := os.MkdirAll(filepath.Join(work, "muster-study-pull-killed", "mnt"), 0o755); err != nil { // what one leaves that was killed
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(work, "muster-study-pull-killed", "in-use"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("MUSTER_STUDY_DIR", work)
	var rows []study.Row
	if err := json.Unmarshal([]byte(c.ok("study", file, "-o", out, "--strategies", "skopeo-umoci,podman,containerd", "--json")), &rows); err != nil || len(rows) != 3 {
		t.Fatalf("%+v, %v", rows, err)
	}
	for _, r := range rows {
		if r.Pulls != 1 || r.Median <= 0 {
			t.Errorf("%+v", r)
		}
	}
	if left, err := os.ReadDir(work); err != nil || len(left) > 0 {
		t.Errorf("left behind: %v, %v", left, err)
	}
	if _, errs, code := inProcess(t, "study", file, "-o", out, "--strategies", "apptainer"); code != exitUnsupported || !strings.Contains(errs, "apptainer is not installed") {
		t.Errorf("without apptainer: code %d, %s", code, errs)
	}
}

func TestStudyGoesOnAfterAStrategyHasFailed(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	file, out, bin := filepath.Join(c.dir, "study.yaml"), filepath.Join(c.dir, "out"), t.TempDir()
	if err := os.WriteFile(file, []byte("uri: "+c.registry().Addr+"/study\nsizes: [{total: 300000}]\nlayers: [{exact: 2}]\niterations: 2\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(bin, "podman"), []byte("#!/bin/sh\nseq 1000\necho no subuid range\nexit 125\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", bin+":"+os.Getenv("PATH"))
	table, errs, code := c.run("study", file, "-o", out, "--strategies", "podman,skopeo-umoci", "--json")
	if code == 0 || strings.Count(errs, "no subuid range") != 1 {
		t.Errorf("code %d, %s", code, errs)
	}
	if rows := decode[[]study.Row](t, table); len(rows) != 1 || rows[0].Pulls != 2 {
		t.Errorf("%+v", rows)
	}
}

// Wrong parameter files and flags are told of in one line.
func TestStudyErrors(t *testing.T) {
	dir := t.TempDir()
	good := "uri: 127.0.0.1:1/x\nsizes: [{total: 100000}]\nlayers: [{exact: 2}]\n"
	for text, want := range map[string]string{
		"":       "no uri",
		"uri: [": "YAML",
		strings.ReplaceAll(good, "sizes", "size"):          "size",
		"uri: a/b\nlayers: [{exact: 2}]":                   "sizes and layers",
		strings.ReplaceAll(good, "exact: 2", "exact: 0"):   "layers from 0",
		strings.ReplaceAll(good, "exact: 2", "exact: 500"): "accepted are 1 to 127",
		strings.ReplaceAll(good, "100000", "100"):          "accepted are 1024 bytes per layer",
		strings.ReplaceAll(good, "100000", "many"):         "accepted are uri",
		good + "---\n" + good:                              "line 4: a second YAML document",
		good + "iterations: 0\n":                           "iterations is 0",
	} {
		file := filepath.Join(dir, "study.yaml")
		if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		oneLineError(t, want, "study", file, "-o", filepath.Join(dir, "out"))
	}
	file := filepath.Join(dir, "study.yaml")
	if err := os.WriteFile(file, []byte(good), 0o644); err != nil {
		t.Fatal(err)
	}
	oneLineError(t, "-o DIR", "study", file)
	oneLineError(t, "no strategy", "study", file, "-o", dir, "--strategies", "magic")
	oneLineError(t, "{host}", "study", file, "-o", dir, "--launch", "ssh")
	oneLineError(t, "no such file", "study", filepath.Join(dir, "none.yaml"), "-o", dir)
}

// oneLineError expects exit code 2 and one line that says want.
func oneLineError(t *testing.T, want string, args ...string) {
	t.Helper()
	out, errs, code := inProcess(t, args...)
	if code != exitUsage || !strings.Contains(errs, want) || strings.Count(errs, "\n") != 1 || out != "" {
		t.Errorf("muster %s: code %d, %q %q; want code 2 and one line that says %q", strings.Join(args, " "), code, out, errs, want)
	}
}

// The earlier result is that of release 0.3.0, which published no index.
func TestStudyStartsLazily(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	repo, file := c.registry().Addr+"/study", filepath.Join(c.dir, "study.yaml")
	const tag = "6000000-bytes-1-layers"
	write(t, file, "uri: "+repo+"\nsizes: [{total: 6MB}]\nlayers: [{exact: 1}]\niterations: 1\n")
	write(t, filepath.Join(c.dir, "events.csv"),
		"run_id,experiment,strategy,image,content,total_bytes,new_bytes,cluster_nodes,instance_type,node,start_s,pull_s\n"+
			"study/muster-lazy/"+tag+"/1-hosts/0,study,muster-lazy,"+repo+":"+tag+",app,6000000,6000000,1,unknown,n1,0,9\n")
	rows := decode[[]study.Row](t, c.ok("study", file, "-o", c.dir, "--strategies", "muster-lazy", "--json"))
	if len(rows) != 2 || rows[0].Median != 9 || rows[1].Strategy != "muster-lazy" || rows[1].Pulls != 1 {
		t.Errorf("%+v", rows)
	}
	mount := t.TempDir()
	c.ok("mount", "--require-lazy", repo+":"+tag, mount)
	c.ok("umount", mount)
}

func TestStudyTurnsTheWrapperOff(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	file, bin := filepath.Join(c.dir, "study.yaml"), t.TempDir()
	write(t, file, "uri: "+c.registry().Addr+"/study\nsizes: [{total: 300000}]\nlayers: [{exact: 1}]\niterations: 1\n")
	if err := os.WriteFile(filepath.Join(bin, "apptainer"), []byte("#!/bin/sh\ntest \"$MUSTER_APPTAINER\" = off\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", bin+":"+os.Getenv("PATH"))
	t.Setenv("MUSTER_APPTAINER", "verbose")
	if rows := decode[[]study.Row](t, c.ok("study", file, "-o", t.TempDir(), "--strategies", "apptainer", "--json")); len(rows) != 1 || rows[0].Pulls != 1 {
		t.Errorf("%+v", rows)
	}
}

func TestStudyKeepsNothingInTheHomeDirectory(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	file, cache := filepath.Join(c.dir, "study.yaml"), t.TempDir()
	t.Setenv("XDG_CACHE_HOME", cache)
	write(t, file, "uri: "+c.registry().Addr+"/study\nsizes: [{total: 6MB}]\nlayers: [{exact: 1}]\niterations: 1\n")
	c.ok("study", file, "-o", t.TempDir(), "--strategies", "muster-lazy")
	if kept, _ := filepath.Glob(cache + "/muster-indexes/*"); len(kept) > 0 {
		t.Errorf("the next run would find %v", kept)
	}
}

func TestStudyIgnoresApptainersCache(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	proxy, file := c.registry(), filepath.Join(c.dir, "study.yaml")
	write(t, file, "uri: "+proxy.Addr+"/study\nsizes: [{total: 6MB}]\nlayers: [{exact: 1}]\niterations: 1\n")
	c.ok("study", file, "-o", t.TempDir(), "--strategies", "muster-lazy")
	img, err := crane.Pull(proxy.Addr + "/study:6000000-bytes-1-layers")
	if err != nil {
		t.Fatal(err)
	}
	layers, err := img.Layers()
	if err != nil {
		t.Fatal(err)
	}
	layer, _ := layers[0].Digest()
	for _, variable := range []string{"APPTAINER_CACHEDIR", "SINGULARITY_CACHEDIR"} {
		dir := t.TempDir()
		if err := crane.SaveOCI(img, filepath.Join(dir, "cache", "blob")); err != nil {
			t.Fatal(err)
		}
		t.Setenv(variable, dir)
	}
	proxy.ResetLog()
	c.ok("study", file, "-o", t.TempDir(), "--strategies", "muster-lazy")
	readsLayer := func(r registry.Record) bool {
		return r.Method == http.MethodGet && strings.HasSuffix(r.Path, layer.Hex)
	}
	if !slices.ContainsFunc(proxy.Log(registry.Match{Kind: registry.Blob}), readsLayer) {
		t.Error("the start has read nothing of its layer from the registry")
	}
}

func TestFitKeepsItsInputAndCountsItOnce(t *testing.T) {
	dir := t.TempDir()
	var events []costmodel.Event
	for i := range 4 {
		bytes := float64(i+1) * 1e8
		events = append(events, costmodel.Event{
			Run: strings.Repeat("r", i+1), Experiment: "site", InstanceType: "any", Strategy: "podman", Image: "a", Content: costmodel.ContentApp, TotalBytes: bytes, NewBytes: bytes,
			ClusterNodes: 1, Node: "n1", Pull: bytes / 1e7,
		})
	}
	monday, tuesday := filepath.Join(dir, "monday.csv"), filepath.Join(dir, "tuesday.csv")
	for file, part := range map[string][]costmodel.Event{monday: events[:3], tuesday: events[1:]} {
		if err := writeFile(file, func(w io.Writer) error { return costmodel.WriteEvents(w, part) }); err != nil {
			t.Fatal(err)
		}
	}
	oneLineError(t, "would overwrite the input", "estimate", "fit", monday, tuesday, "-o", monday)
	if s := jsonOf[costmodel.Summary](t, "estimate", "fit", monday, tuesday, "-o", filepath.Join(dir, "model")); s.Events != 4 {
		t.Errorf("%d events", s.Events)
	}

	repeated := slices.Clone(events) // a second study has the same run IDs
	for i := range repeated {
		repeated[i].Pull *= 1.01
	}
	if err := writeFile(tuesday, func(w io.Writer) error { return costmodel.WriteEvents(w, slices.Concat(events, repeated, events)) }); err != nil {
		t.Fatal(err)
	}
	if s := jsonOf[costmodel.Summary](t, "estimate", "fit", monday, tuesday, "-o", filepath.Join(dir, "model")); s.Events != 8 || s.Runs != 8 {
		t.Errorf("two studies of four runs have %d events of %d runs", s.Events, s.Runs)
	}
}
