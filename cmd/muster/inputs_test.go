package main

import (
	"math"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/estimate"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/plan"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/preflight"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/similarity"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/study"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/tests/images"
)

const inputs = "testdata/inputs/"

func jsonOf[T any](t *testing.T, args ...string) *T {
	t.Helper()
	out, errs, code := inProcess(t, append(args, "--json")...)
	if code != 0 {
		t.Fatalf("muster %q: code %d: %s", args, code, errs)
	}
	return decode[*T](t, out)
}

func estimated(t *testing.T, flags string, more ...string) *estimate.Result {
	t.Helper()
	return jsonOf[estimate.Result](t, append(strings.Fields("estimate "+flags), more...)...)
}

func TestInputsEvents(t *testing.T) {
	model := filepath.Join(t.TempDir(), "model")
	plain := estimated(t, "--hosts 4 --price 98 4GB").Outcome("registry")
	for file, dropped := range map[string]int{"events-muster-only.csv": 0, "events-semicolons.csv": 0, "events-mostly-warm.csv": 16} {
		s := jsonOf[costmodel.Summary](t, "estimate", "fit", inputs+file, "-o", model)
		if s.Runs != 3 || s.Dropped != dropped || dropped > 0 && s.Warm.Mid != 0.4 {
			t.Errorf("%s: %+v", file, s)
		}
		e := estimated(t, "--hosts 4 --price 98 4GB --model", model)
		if got := e.Outcome("muster").Slowest.Mid; math.Abs(got-8) > 0.4 || e.Outcome("registry").Median != plain.Median {
			t.Errorf("%s: muster %g s, want 8; plain pull %v, want %v", file, got, e.Outcome("registry").Median, plain.Median)
		}
	}
	oneLineError(t, "2 GB in 62.5 s on n1", "estimate", "fit", inputs+"events-exporter.json", "-o", model)
}

func TestInputsFlags(t *testing.T) {
	if got := estimated(t, "--hosts 512 --price 98 --link 100Mbit/s 10x1GB").Outcome("registry").Median.Low; got < 800 {
		t.Errorf("10 GB over 100 Mbit/s in %g s", got)
	}
	for _, o := range estimated(t, "--hosts 512 --price 98 --origin-rate 100Mbit/s 10x1GB").Strategies {
		if o.Slowest.Mid < o.Egress.Mid/12.5e6 {
			t.Errorf("%s: %g bytes leave the registry in %g s", o.Name, o.Egress.Mid, o.Slowest.Mid)
		}
	}
	const large = "--hosts 4096 --instance p5.48xlarge 10x1GB --registry"
	if a, b := estimated(t, large, "ghcr.io"), estimated(t, large, "ghcr"); !reflect.DeepEqual(a, b) || !strings.Contains(a.Notes[0], "ends at 256 nodes") {
		t.Errorf("ghcr.io: %v, ghcr: %v, notes %q", a.Summary, b.Summary, a.Notes)
	}
	oneLineError(t, "13%", strings.Fields("estimate --hosts 64 --price 98 --touched 13 10x1GB")...)
	oneLineError(t, "--price", strings.Fields("estimate --hosts 64 --instance hpc7a.96xlarge 1GB")...)
	oneLineError(t, "whole number", "estimate", "--hosts", "64 nodes", "--price", "1", "1GB")
	for size, want := range map[string]float64{"20G": 20 << 30, "20Gi": 20 << 30, "20 GB": 20e9, "1,5GB": 1.5e9, "2 x 1gb + 5MB": 2.005e9} {
		e := estimated(t, "--price $98.32 --link 100Gbps --hosts node[01-16]", size)
		if e.Images[0].Bytes != want || e.Sharing.HourlyPrice != 16*98.32 {
			t.Errorf("%s: %+v, %+v", size, e.Images, e.Sharing)
		}
	}
}

func TestInputsJobFiles(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	t.Setenv("MUSTER_STORE_DIR", c.store())
	for name, limit := range map[string]float64{"job.sbatch": 7200, "job-flux.json": 7200, "job-kubernetes.yaml": 0, "job-minicluster.yaml": 0} {
		text, err := os.ReadFile(inputs + name)
		if err != nil {
			t.Fatal(err)
		}
		file := filepath.Join(c.dir, name)
		write(t, file, strings.ReplaceAll(string(text), "localhost:5000/train:1", c.image))
		e := estimated(t, "--price 1", file)
		if s := e.Summary[0]; e.Hosts != 64 || e.Images[0].Image != c.image || e.RunTime != limit || limit > 0 && math.Abs(s.PerNodeHour-s.Seconds/2) > 1e-9 {
			t.Errorf("%s: %+v, %+v", name, e.Job, s)
		}
		p := jsonOf[plan.Plan](t, "plan", "--hosts", "n1", file)
		if len(p.Hosts) != 64 || p.Image != c.image || p.Apart != e.Summary[0].Seconds || math.Abs(p.Time/e.Summary[1].Seconds-1) > 0.05 {
			t.Errorf("%s: plan for %d hosts says %v, estimate %v", name, len(p.Hosts), p.Summary, e.Summary)
		}
		if r := decode[preflight.Result](t, c.ok("preflight", file, "--link", "100Gbit/s", "--json")); r.Image != c.image || r.Link != 1e5 {
			t.Errorf("%s: %+v", name, r)
		}
	}
}

func TestInputsPlan(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	planned := func(args ...string) *plan.Plan {
		return jsonOf[plan.Plan](t, append([]string{"plan", c.image, "--store-dir", c.store(), "--hosts", "node[01-16]"}, args...)...)
	}
	for _, same := range [][4]string{
		{"--config", inputs + "agent-seeds-hostlist.yaml", "--seeds", "node[01-04]"},
		{"--cluster-seeds", "node[01,03]", "--seeds", "node01 node03"},
		{"--cluster-groups", "file:" + inputs + "topology.yaml", "--cluster-groups", "file:" + inputs + "topology.conf"},
		{"--cluster-groups", "file:" + inputs + "topology-include.conf", "--cluster-groups", "node[01-08],node[09-16]"},
		{"--link", "100Gbit/s", "--link", "100000"},
	} {
		if got := planned(same[:2]...); !reflect.DeepEqual(got, planned(same[2:]...)) || reflect.DeepEqual(got, planned()) {
			t.Errorf("%q differs from %q, or has no effect", same[:2], same[2:])
		}
	}
	if n := len(planned("--hosts", "64").Hosts); n != 64 {
		t.Errorf("--hosts 64 gives %d hosts", n)
	}
}

func TestInputsConfiguration(t *testing.T) {
	c, err := load(inputs+"agent-bare-seconds.yaml", nil)
	if err != nil || c.Origin.ResolvePatience != 30*time.Second || c.Hooks.Patience != 15*time.Minute {
		t.Errorf("%+v, %v", c.Origin, err)
	}
	if c, err = load(inputs+"agent-empty-section.yaml", nil); err != nil || c.Store != defaults().Store || c.Log.Level != "info" {
		t.Errorf("%+v, %v", c.Store, err)
	}
	estimated(t, "--origin-patience 30 --agent-spare 1d --hosts 1 --price 1 1GB")
	hosts, err := peer.SeedFile(inputs + "join-hosts.txt")(t.Context())
	if err != nil || strings.Join(hosts, " ") != "node01 node02 node03 node04 login1" {
		t.Errorf("%q, %v", hosts, err)
	}
}

func TestInputsLayers(t *testing.T) {
	oneLineError(t, "line 3", "similarity", "--layers", inputs+"layers-open-quote.csv")
	if s := *jsonOf[[]similarity.Result](t, "similarity", "--layers", inputs+"layers-bom.csv"); len(s) != 2 || s[0].Set != "cpu" || s[1].Set != "gpu" {
		t.Errorf("%+v", s)
	}
	if s := *jsonOf[[]similarity.Result](t, "similarity", "--layers", inputs+"layers-space.csv"); s[0].Matrix[0][1] != 1 {
		t.Errorf("%+v", s)
	}
}

func TestInputsStudyDryRun(t *testing.T) {
	out := filepath.Join(t.TempDir(), "out")
	p := jsonOf[study.Preview](t, "study", inputs+"study-units.yaml", "-o", out, "--dry-run", "--strategies", "muster-lazy")
	if _, err := os.Stat(out); err == nil || p.Runs != 3 || p.Push != 20e9 || p.Pull != 80e9 { // three starts, and one pull to build the index
		t.Errorf("%+v, %v", p, err)
	}
}
