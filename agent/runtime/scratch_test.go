package runtime

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

func TestSweepRemovesOnlyAbandonedLayers(t *testing.T) {
	dir := t.TempDir()
	used, abandoned := createScratch(dir), createScratch(dir)
	if used == nil || abandoned == nil {
		t.Skip("needs user.* attributes in TMPDIR")
	}
	outside := filepath.Join(dir, "outside")
	err := errors.Join(
		os.MkdirAll(outside+"/kept", 0o755), os.Symlink(outside, filepath.Join(dir, scratchPrefix(os.Geteuid())+"link")),
		os.MkdirAll(abandoned.path()+"/work/work/sub", 0o755), os.Chmod(abandoned.path()+"/work/work", 0), abandoned.dir.Close(),
	)
	if err != nil {
		t.Fatal(err)
	}
	sweep(dir, os.Geteuid())
	for path, want := range map[string]bool{used.path(): true, abandoned.path(): false, outside + "/kept": true} {
		if _, err := os.Stat(path); (err == nil) != want {
			t.Errorf("%s: %v", path, err)
		}
	}
	used.Close()
	if _, err := os.Stat(used.path()); err == nil {
		t.Error("Close has left the layer")
	}
}

// tests/kernels runs the same on a real Linux 6.1.
func TestLayerIsOnDiskWithoutTmpfsAttributes(t *testing.T) {
	if rerunAsVisitor(t) {
		return
	}
	defer func(was func() bool) { tmpfsHasUserAttributes = was }(tmpfsHasUserAttributes)
	tmpfsHasUserAttributes = func() bool { return false }
	dir := t.TempDir()
	if limited, _ := held(t, HoldOptions{Scratch: dir, WritableSize: 1 << 20}); limited.MustStay() {
		t.Error("a layer with a size limit is on disk")
	}
	h, root := held(t, HoldOptions{Scratch: dir})
	if !h.MustStay() {
		t.Skip("needs a local disk with free space")
	}
	if err := os.WriteFile(root+"/new", []byte("on disk"), 0o644); err != nil {
		t.Fatal(err)
	}
	layer := h.scratch.path()
	wantInFile(t, layer+"/upper/new", "on disk")
	h.Close()
	if _, err := os.Stat(layer); err == nil {
		t.Error("Close has left the layer")
	}
}

func TestProbeCreatesContainers(t *testing.T) {
	if rerunAsVisitor(t) {
		return
	}
	dir := t.TempDir()
	s, err := Probe(t.Context(), selfExe, ProbeOptions{Scratch: dir, Layers: dir})
	s.Scratch = "" // depends on the kernel
	if err != nil || s != (Support{}) {
		t.Errorf("%+v, %v", s, err)
	}
	if left, _ := os.ReadDir(dir); len(left) > 0 {
		t.Errorf("left behind: %v", left)
	}
	if s, err := Probe(t.Context(), selfExe, ProbeOptions{Layers: dir + "/missing"}); err != nil || s.Named == "" {
		t.Errorf("without a directory for layers: %+v, %v", s, err)
	}
}

func TestDeniedMountNamesAppArmor(t *testing.T) {
	defer func(was string) { appArmorSwitch = was }(appArmorSwitch)
	appArmorSwitch = filepath.Join(t.TempDir(), "switch")
	denied := fmt.Errorf("%w: mount namespace: %w", ErrUnsupported, unix.EACCES)
	for value, want := range map[string]bool{"0\n": false, "1\n": true} {
		if err := os.WriteFile(appArmorSwitch, []byte(value), 0o644); err != nil {
			t.Fatal(err)
		}
		for _, err := range []error{blameAppArmor(denied), namespaceError(unix.EPERM)} {
			if strings.Contains(err.Error(), "muster install apparmor") != want {
				t.Errorf("with %q: %v", value, err)
			}
		}
		if err := blameAppArmor(unix.EACCES); err != unix.EACCES {
			t.Errorf("AppArmor is blamed for a file: %v", err)
		}
	}
}
