package runtime

import (
	"errors"
	"os"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"
)

func TestMountPointsWithoutOverlay(t *testing.T) {
	if testing.Short() || os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	image, host, private := t.TempDir(), t.TempDir(), t.TempDir()
	if err := errors.Join(os.MkdirAll(image+"/home/app", 0o755), os.WriteFile(image+"/home/app/file", []byte("image"), 0o644),
		os.Symlink("home/app", image+"/link"), os.Mkdir(private+"/root", 0o755)); err != nil {
		t.Fatal(err)
	}
	s := &stage{dir: private, root: private + "/root", noOverlay: true, spec: HoldOptions{
		ReadOnly: true, Binds: []Bind{{Source: host, Target: "/home/u"}, {Source: host, Target: "/scratch/u"}},
	}}
	inThreadOfItsOwn(func() {
		for _, step := range []func() error{
			func() error { return unix.Unshare(unix.CLONE_NEWNS) },
			s.separate,
			func() error { return unix.Mount(private, private, "", unix.MS_BIND, "") },
			func() error { return unix.Mount(image, s.root, "", unix.MS_BIND, "") },
			func() error { return limitAt(s.root, "/", readOnly) },
			func() error { return s.openSources(s.spec.Binds) },
			s.showBinds,
			s.seal,
		} {
			if err := step(); err != nil {
				t.Error(err)
				return
			}
		}
		if text, err := os.ReadFile(s.root + "/link/file"); string(text) != "image" {
			t.Errorf("the image's file has %q, %v", text, err)
		}
		for file, want := range map[string]error{
			"/home/u/a": nil, "/scratch/u/b": nil, "/c": unix.EROFS, "/home/c": unix.EROFS, "/scratch/c": unix.EROFS,
		} {
			if err := os.WriteFile(s.root+file, nil, 0o644); !errors.Is(err, want) {
				t.Errorf("writing %s: %v, want %v", file, err, want)
			}
		}
	})
	for _, f := range s.sources {
		f.Close()
	}
	if written, err := os.ReadDir(host); len(written) != 2 {
		t.Errorf("the host has %v, %v", written, err)
	}
}

// inThreadOfItsOwn runs f in a thread that then exits, with its namespaces. The main thread would not.
func inThreadOfItsOwn(f func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread()
		if unix.Gettid() != os.Getpid() {
			f()
			return
		}
		defer runtime.UnlockOSThread()
		inThreadOfItsOwn(f)
	}()
	<-done
}

func TestCoverSkipsRemovedEntries(t *testing.T) {
	host, root := t.TempDir(), t.TempDir()
	made := errors.Join(os.Mkdir(host+"/a", 0o755), os.Symlink("x", host+"/b"), os.Symlink("x", host+"/c"))
	entries, err := os.ReadDir(host)
	below, belowErr := os.Open(host)
	cover, coverErr := os.Open(root)
	if err := errors.Join(made, err, belowErr, coverErr, os.Remove(host+"/a"), os.Remove(host+"/b")); err != nil {
		t.Fatal(err)
	}
	defer closeFiles([]*os.File{below, cover})
	err = restoreEntries(root, "/", below, cover, entries)
	if left, _ := os.ReadDir(root); err != nil || len(left) != 1 {
		t.Errorf("the cover has %v, %v", left, err)
	}
}
