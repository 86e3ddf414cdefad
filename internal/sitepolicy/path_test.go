package sitepolicy

import (
	"errors"
	"os"
	"testing"
)

func TestCommandGetsThePathThatIsOpened(t *testing.T) {
	dir := t.TempDir()
	err := errors.Join(os.MkdirAll(dir+"/home/u", 0o755), os.Mkdir(dir+"/site", 0o755), os.Symlink("../home/u", dir+"/site/link"),
		os.WriteFile(dir+"/policy", []byte("#!/bin/sh\necho $1; exit 1"), 0o755))
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]string{"/site/../home/a.sif": "/home/a.sif", "/site/link/..": "/home", "/site/link/a..sif": "/site/link/a..sif"} {
		if got := (Question{Name: dir + name}).Ask(t.Context(), dir+"/policy"); got != dir+want {
			t.Errorf("%s is passed as %s", name, got)
		}
	}
}
