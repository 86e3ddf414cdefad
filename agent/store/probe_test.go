package store

import (
	"errors"
	"fmt"
	"os"
	"testing"

	"golang.org/x/sys/unix"
)

func TestOverlayOnTmpfsIsMemory(t *testing.T) {
	for _, onTmpfs := range []bool{true, false} {
		dir := t.TempDir()
		if f, _ := probeType(dir); f.Memory || f.Type == "overlay" {
			t.Skip("TMPDIR is not on a disk")
		}
		if onTmpfs {
			if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size=77m"); err != nil {
				t.Skipf("cannot mount a tmpfs: %v", err)
			}
			t.Cleanup(func() { unix.Unmount(dir, unix.MNT_DETACH) })
		}
		var err error
		for _, name := range []string{"lower", "upper", "work", "root"} {
			err = errors.Join(err, os.Mkdir(dir+"/"+name, 0o700))
		}
		options := fmt.Sprintf("lowerdir=%[1]s/lower,upperdir=%[1]s/upper,workdir=%[1]s/work", dir)
		if err := errors.Join(err, unix.Mount("overlay", dir+"/root", "overlay", 0, options)); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { unix.Unmount(dir+"/root", unix.MNT_DETACH) })
		if f, err := probeType(dir + "/root"); err != nil || f.Memory != onTmpfs {
			t.Errorf("on a tmpfs %v: %+v, %v", onTmpfs, f, err)
		}
	}
}
