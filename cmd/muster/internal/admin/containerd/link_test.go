package containerd

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/containerd/containerd/v2/core/mount"
	"golang.org/x/sys/unix"
)

// TestLinkLayer copies a layer with whiteouts and an opaque directory, within a file system and to another.
func TestLinkLayer(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("whiteouts need root")
	}
	from, other := t.TempDir(), t.TempDir()
	if err := unix.Mount("tmpfs", other, "tmpfs", 0, ""); err != nil {
		t.Fatal(err)
	}
	defer unix.Unmount(other, unix.MNT_DETACH)
	sh := func(dir, script string) string {
		t.Helper()
		cmd := exec.Command("sh", "-ec", script)
		cmd.Dir = dir
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v: %s", script, err, out)
		}
		return string(out)
	}
	sh(from, "mkdir d; echo x >d/f; chown 1:2 d d/f; chmod 6755 d d/f; ln d/f same; ln -s nowhere link; mknod gone c 0 0; chmod 751 .")
	if err := unix.Setxattr(from+"/d", "trusted.overlay.opaque", []byte("y"), 0); err != nil {
		t.Fatal(err)
	}
	const list = `find . -printf '%p %y %m %U:%G %l\n' | sort; cat d/f; test same -ef d/f`
	for to, linked := range map[string]bool{t.TempDir(): true, filepath.Join(other, "fs"): false} {
		err := os.MkdirAll(to, 0o755)
		err = errors.Join(err, linkLayer([]mount.Mount{{Type: "overlay", Options: []string{"lowerdir=" + from + ":/below"}}},
			[]mount.Mount{{Type: "overlay", Options: []string{"lowerdir=/below", "upperdir=" + to}}}))
		if err != nil {
			t.Fatal(err)
		}
		if got, want := sh(to, list), sh(from, list); got != want {
			t.Errorf("got\n%swant\n%s", got, want)
		}
		if n, err := unix.Getxattr(to+"/d", "trusted.overlay.opaque", nil); n != 1 {
			t.Errorf("the directory is not opaque: %v", err)
		}
		a, _ := os.Stat(from + "/same")
		if b, _ := os.Stat(to + "/same"); os.SameFile(a, b) != linked {
			t.Errorf("%s: linked is not %v", to, linked)
		}
	}
}
