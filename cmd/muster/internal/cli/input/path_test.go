package input

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

func TestAbs(t *testing.T) {
	top, _ := filepath.EvalSymlinks(t.TempDir())
	err := errors.Join(os.MkdirAll(top+"/scratch/run/sub", 0o755), os.Mkdir(top+"/home", 0o755), os.Symlink("../scratch/run", top+"/home/run"))
	if err != nil {
		t.Fatal(err)
	}
	t.Chdir(top + "/home/run")
	for path, want := range map[string]string{
		"x":                     "/home/run/x",
		"./a..b/..c":            "/home/run/a..b/..c",
		"sub/../x":              "/home/run/x",
		"missing/../x":          "/home/run/x",
		"..":                    "/scratch",
		"../x/":                 "/scratch/x",
		"sub/../../x":           "/scratch/x",
		"../../home/run/../x":   "/scratch/x",
		top + "/home/run/../x":  "/scratch/x",
		top + "/home/../home/x": "/home/x",
	} {
		if got, err := Abs(path); got != top+want || err != nil {
			t.Errorf("%s: got %s, want %s: %v", path, got, top+want, err)
		}
	}
}
