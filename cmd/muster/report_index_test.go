package main

import (
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/userindex"
	"github.com/muster-hpc/muster/report"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

func TestReportAdvisesOnlyAMissingIndex(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("XDG_CACHE_HOME", dir)
	server, err := registry.Start(dir+"/registry", registry.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	content := make([]byte, 5<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(content)
	if err := images.WriteLayout(dir+"/app", images.Layer(images.File("data", string(content)))); err != nil {
		t.Fatal(err)
	}
	ref := server.Addr + "/app:1"
	digest, err := registry.Push(t.Context(), ref, dir+"/app", "")
	if err != nil {
		t.Fatal(err)
	}
	const generic = "run 'muster index push IMAGE' once"
	for _, tt := range []struct{ command, location, want string }{
		{"cache ls", "", generic},
		{"cache ls", dir + "/site", "run 'muster index push --to-location " + ref},
		{"pull " + ref + " " + dir + "/a.sif", "", "your own commands without an agent now have the index"},
		{"index push --to-location --index-location " + dir + "/site " + ref, dir + "/site", "none is needed: the index is in " + dir},
	} {
		if _, errs, code := inProcess(t, strings.Fields("--store-dir "+dir+"/store "+tt.command)...); code != 0 {
			t.Fatalf("%s: %s", tt.command, errs)
		}
		a := new(app)
		a.cfg.Index.Location = tt.location
		r := &report.Report{Image: ref, Digest: string(digest), Delays: []report.Delay{{Remedy: generic}}}
		a.updateIndexRemedy(t.Context(), r)
		if !strings.HasPrefix(r.Delays[0].Remedy, tt.want) {
			t.Errorf("after %s: %s", tt.command, r.Delays[0].Remedy)
		}
	}

	// A start beside an agent keeps only manifests.
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	if err := userindex.Home().For(origin.Image{Digest: ztoc.Digest(digest)}).Put(t.Context(), strings.Repeat("a", 64), []byte("[]")); err != nil {
		t.Fatal(err)
	}
	a, r := new(app), &report.Report{Image: ref, Digest: string(digest), Delays: []report.Delay{{Remedy: generic}}}
	a.updateIndexRemedy(t.Context(), r)
	if len(a.ownIndexes()) != 1 || r.Delays[0].Remedy != generic {
		t.Errorf("with the entries %v: %s", a.ownIndexes(), r.Delays[0].Remedy)
	}
}
