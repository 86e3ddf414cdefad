package main

import (
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/store"
)

func TestValuesComplete(t *testing.T) {
	dir := t.TempDir()
	st, err := store.Open(dir+"/cache", store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	for _, name := range []string{"docker.io/library/python:3", "registry.test/app:1", "/tmp/$(id).sif"} {
		if err := st.PutImage(store.Image{Key: store.Key(name), Reference: name}); err != nil {
			t.Fatal(err)
		}
	}
	for line, want := range map[string]string{
		"stage --ready ":                        "mounted warm complete",
		"run --dialect ":                        "docker apptainer",
		"report --instance p4d.":                "p4d.24xlarge",
		"cache rm --store-dir DIR/cache ":       "python:3 registry.test/app:1",
		"run --store-dir DIR/cache py":          "python:3",
		"mount --store-dir DIR/cache python:3 ": "",
		"run --store-dir DIR/none ":             "",
	} {
		out, _, _ := inProcess(t, strings.Split("__complete "+strings.ReplaceAll(line, "DIR", dir), " ")...)
		words := strings.Fields(out)
		if got := strings.Join(words[:len(words)-1], " "); got != want {
			t.Errorf("%q completes to %q, want %q", line, got, want)
		}
	}
	if _, err := os.Stat(dir + "/none"); err == nil {
		t.Error("a completion has created a cache")
	}
}
