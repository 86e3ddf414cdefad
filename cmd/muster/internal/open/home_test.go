package open

import (
	"errors"
	"os"
	"testing"
)

func TestIsInHomeFollowsLinks(t *testing.T) {
	top := t.TempDir()
	err := errors.Join(os.Mkdir(top+"/ada", 0o755), os.Mkdir(top+"/disk", 0o755),
		os.Symlink("ada", top+"/home"), os.Symlink("ada", top+"/project"), os.Symlink("../disk", top+"/ada/local"))
	if err != nil {
		t.Fatal(err)
	}
	t.Setenv("HOME", top+"/home")
	for file, want := range map[string]bool{"/ada/a.sif": true, "/project/a.sif": true, "/home/local/a.sif": false, "/disk/a.sif": false} {
		if got := IsInHome(top + file); got != want {
			t.Errorf("%s: got %v", file, got)
		}
	}
	t.Setenv("HOME", "/")
	if IsInHome(top) {
		t.Error("with HOME=/, every file is in the home directory")
	}
}
