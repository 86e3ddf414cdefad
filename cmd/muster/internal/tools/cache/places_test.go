package cache

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

func TestHomesCacheIsListedAfterAMove(t *testing.T) {
	home := t.TempDir()
	t.Setenv("HOME", home)
	t.Setenv("APPTAINER_CACHEDIR", t.TempDir())
	old := filepath.Join(home, ".apptainer", "cache")
	if err := errors.Join(os.MkdirAll(old, 0o700), os.WriteFile(old+"/blob", []byte(strings.Repeat("x", 1<<16)), 0o600)); err != nil {
		t.Fatal(err)
	}
	l := Listing{Dir: t.TempDir()}
	l.FindPlaces("", false)
	if !slices.ContainsFunc(l.Places, func(p Place) bool { return p.Dir == old && strings.Contains(p.Command, "_CACHEDIR="+filepath.Dir(old)) }) {
		t.Errorf("%+v", l.Places)
	}
}
