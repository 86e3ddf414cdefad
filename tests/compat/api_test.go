// Package compat compares this tree's Go API, its command line and what its commands do with those of each release. The
// tests that need running agents of both versions are the TestRelease tests of tests/cluster.
package compat

import (
	"go/types"
	"regexp"
	"strings"
	"sync"
	"testing"

	"golang.org/x/exp/apidiff"
	"golang.org/x/tools/go/packages"

	"github.com/muster-hpc/muster/tests/internal/release"
)

const module = "github.com/muster-hpc/muster"

// api loads the importable packages of the source tree in dir.
func api(t *testing.T, dir string) *apidiff.Module {
	t.Helper()
	load := func(mode packages.LoadMode, patterns ...string) []*packages.Package {
		all, err := packages.Load(&packages.Config{Context: t.Context(), Dir: dir, Mode: mode}, patterns...)
		if err != nil || packages.PrintErrors(all) > 0 {
			t.Fatalf("loading %s: %v", dir, err)
		}
		return all
	}
	var public []string
	for _, p := range load(packages.NeedName, "./...") {
		if p.Name != "main" && !strings.Contains(p.PkgPath, "/internal/") {
			public = append(public, p.PkgPath)
		}
	}
	var loaded []*types.Package
	for _, p := range load(packages.NeedName|packages.NeedTypes, public...) {
		loaded = append(loaded, p.Types)
	}
	if len(loaded) < 25 {
		t.Fatalf("found only %d packages in %s", len(loaded), dir)
	}
	return &apidiff.Module{Path: module, Packages: loaded}
}

var internalFolder = regexp.MustCompile(`/internal/(\w+/)*`)

// onlyMoved reports whether a change is nothing but the folder of an internal package, which no other module can name.
func onlyMoved(message string) bool {
	_, change, _ := strings.Cut(message, ": changed from ")
	from, to, _ := strings.Cut(change, " to ")
	return from != to && internalFolder.ReplaceAllString(from, "/internal/") == internalFolder.ReplaceAllString(to, "/internal/")
}

func TestGoAPI(t *testing.T) {
	if testing.Short() {
		t.Skip("builds earlier releases from git history")
	}
	current := api(t, "../..")
	var comparing sync.Mutex // go/types computes parts of current lazily
	release.Each(t, func(t *testing.T, r release.Release) {
		old := api(t, r.Source(t))
		comparing.Lock()
		defer comparing.Unlock()
		for _, c := range apidiff.ModuleChanges(old, current).Changes {
			switch {
			case onlyMoved(c.Message):
			case !c.Compatible:
				t.Error(c.Message)
			case strings.HasPrefix(c.Message, "package ") && !strings.Contains(c.Message, module+"/tests/"):
				t.Errorf("%s: new packages go under internal/", c.Message)
			}
		}
	})
}
