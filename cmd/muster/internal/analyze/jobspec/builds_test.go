package jobspec

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

var definitions = map[string]string{
	"Bootstrap: docker\nFrom: r.io/a:1\n%post\n  make\n":                            "docker://r.io/a:1",
	"# Solver\nBootStrap:docker\nfrom: a  # the base\nRegistry: r.io\n":             "docker://r.io/a",
	"Bootstrap: docker\nFrom: a\n%post\ncat >c.yaml <<E\nregistry: x\nfrom: y\nE\n": "docker://a",
	"Bootstrap: oras\nFrom: r.io/a:1\n":                                             "oras://r.io/a:1",
	"Bootstrap: docker\nFrom: a\nStage: one\nBootstrap: docker\nFrom: b\n":          "",
	"Bootstrap: docker\nFrom: a:{{ TAG }}\n":                                        "",
	"Bootstrap: localimage\nFrom: a.sif\n":                                          "",
	"Bootstrap: debootstrap\nOSVersion: stable\nMirrorURL: http://localhost/\n":     "",
}

func TestBaseImage(t *testing.T) {
	for definition, want := range definitions {
		if got := baseImage(definition); got != want {
			t.Errorf("%q starts from %q, want %q", definition, got, want)
		}
	}
}

func FuzzBaseImage(f *testing.F) {
	for definition := range definitions {
		f.Add(definition)
	}
	f.Fuzz(func(t *testing.T, definition string) {
		if base := baseImage(definition); strings.ContainsAny(base, " \n") || base == "docker://" {
			t.Errorf("%q starts from %q", definition, base)
		}
	})
}

func TestBuildFromDefinition(t *testing.T) {
	dir := t.TempDir()
	for name, text := range map[string]string{"a.def": "\ufeffBootstrap: docker\r\nFrom: r.io/a:1\r\n", "old.sif": ""} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	for build, want := range map[[2]string]string{
		{"new.sif", "a.def"}:       "r.io/a:1",
		{"old.sif", "a.def"}:       dir + "/old.sif",
		{"new.sif", "missing.def"}: "only known when the script runs",
	} {
		j, err := parse(eight+"cd "+dir+"\napptainer build "+build[0]+" "+build[1]+"\nsrun apptainer run "+build[0], onlyPWD)
		if err != nil {
			t.Fatal(err)
		}
		refs, err := j.Refs()
		got := strings.Join(refs, " ")
		if err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, want) || len(j.Notes) == 0 {
			t.Errorf("%s: %q with the notes %q, want %q", build, got, j.Notes, want)
		}
	}
}
