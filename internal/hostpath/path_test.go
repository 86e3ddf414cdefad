package hostpath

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

func TestJoin(t *testing.T) {
	for _, c := range [][3]string{
		{"/a", "b/./c/", "/a/b/c"}, {"/a", "link/../c", "/a/link/../c"}, {"/a", "//b", "/b"}, {"/", ".", "/"}, {"", "./b", "b"},
	} {
		if got := Join(c[0], c[1]); got != c[2] {
			t.Errorf("Join(%q, %q) = %q, want %q", c[0], c[1], got, c[2])
		}
	}
}

func TestContains(t *testing.T) {
	top := t.TempDir()
	if err := errors.Join(os.MkdirAll(top+"/real/sub", 0o755), os.Symlink("real/sub", top+"/link")); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		dir, path      string
		byText, byFile bool
	}{
		{top + "/real", top + "/real", true, true},
		{top + "/real", top + "/really", false, false},
		{"/", top, true, true},
		{"", top, false, false},
		{top + "/real", top + "/link/missing/too", false, true},
		{top + "/link", top + "/real/sub/x", false, true},
		{top + "/link", top + "/link/../x", true, false},
	} {
		if byText, byFile := Contains(c.dir, c.path), ContainsReal(c.dir, c.path); byText != c.byText || byFile != c.byFile {
			t.Errorf("%+v: got %v and %v", c, byText, byFile)
		}
	}
}
