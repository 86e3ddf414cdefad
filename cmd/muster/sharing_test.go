package main

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/estimate"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/preflight"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/similarity"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

func TestSharingByFile(t *testing.T) {
	const size = 6 << 20
	server, err := registry.Start(t.TempDir(), registry.Options{Referrers: true})
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	muster := func(cache string, args ...string) string {
		t.Helper()
		out, errs, code := inProcess(t, append([]string{"--store-dir", cache}, args...)...)
		if code != 0 {
			t.Fatalf("muster %q: exit code %d: %s", args, code, errs)
		}
		return out
	}
	cache, series := t.TempDir(), images.NewSeries(1, size)
	push := func(name string) string {
		base, archive := series.Build()
		dir, ref := filepath.Join(t.TempDir(), "layout"), server.Addr+"/"+name
		err := images.WriteLayout(dir, base, images.NewLayer("application/vnd.oci.image.layer.v1.tar", archive, archive))
		if err == nil {
			_, err = registry.Push(t.Context(), ref, dir, "")
		}
		if err != nil {
			t.Fatal(err)
		}
		return ref
	}
	old := push("app:1")
	muster(cache, "index", "push", old)
	series.AddPackage(size / 10)
	rebuilt, elsewhere, unindexed := push("app:2"), push("other:2"), push("app:3")
	muster(t.TempDir(), "index", "push", rebuilt)
	muster(t.TempDir(), "index", "push", elsewhere)
	mostOfLayer := func(what string, bytes float64) {
		t.Helper()
		if bytes < 0.75*size || bytes > 1.1*size {
			t.Errorf("%s: %.0f bytes of a layer of about %d", what, bytes, size)
		}
	}

	page := filepath.Join(t.TempDir(), "page.html")
	s := decode[[]similarity.Result](t, muster(cache, "similarity", old, rebuilt, "--price", "3600", "--json", "--html", page))[0]
	if s.Files == nil || s.MatrixBytes[0][1] > 0.01 || s.Files.Matrix[0][1] < 0.85 || s.Files.Matrix[0][1] > 0.95 {
		t.Fatalf("by layer %v, by file %+v", s.MatrixBytes, s.Files)
	}
	saved := s.Files.Savings
	mostOfLayer("similarity", saved.ByLayer-saved.ByFile)
	if saved.Seconds <= 0 || saved.Cost < 0.99*saved.Seconds || saved.Cost > 1.01*saved.Seconds {
		t.Errorf("at a dollar per second: %+v", saved)
	}
	checkPage(t, page, "By file", "by files")
	if out := muster(cache, "similarity", old, elsewhere); !strings.Contains(out, "By the bytes of their files") || !strings.Contains(out, "saves nothing") {
		t.Errorf("images of two repositories:\n%s", out)
	}
	if out := muster(cache, "similarity", old, unindexed); !strings.Contains(out, estimate.NoFileDigests) {
		t.Errorf("without an index:\n%s", out)
	}

	e := decode[estimate.Result](t, muster(cache, "estimate", "--hosts", "10", "--price", "3600", "--rate", "1MB/s", old, rebuilt, "--json")).Files
	if e == nil {
		t.Fatal("the estimate does not compare files")
	}
	mostOfLayer("estimate, in seconds at 1 MB/s", e.Seconds*1e6)
	mostOfLayer("estimate, in dollars on 10 hosts", e.Cost*1e5)

	p := decode[preflight.Result](t, muster(cache, "preflight", rebuilt, "--link", "8", "--price", "3600", "--json"))
	mostOfLayer("preflight", float64(p.ReusedFiles))
	mostOfLayer("preflight, in dollars at 1 MB/s", p.SavedCost*1e6)
	if p.CachedLayers == 0 {
		t.Error("preflight does not find the base layer")
	}
	if out := muster(cache, "preflight", unindexed); !strings.Contains(out, "its files cannot be reused") {
		t.Errorf("without an index:\n%s", out)
	}
}
