package agent

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
)

// TestUnpinFreesFullDisk checks that removing an image frees its bytes when, and only when, kubelet needs the room.
func TestUnpinFreesFullDisk(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("a small file system needs root")
	}
	const size = 2 << 20
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size=32m"); err != nil {
		t.Fatal(err)
	}
	defer unix.Unmount(dir, unix.MNT_DETACH) //nolint:errcheck
	st, err := store.Open(filepath.Join(dir, "store"), store.Options{Quota: 16 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	pins, err := loadPins(st)
	for _, name := range []string{"kept", "removed"} {
		d, e := st.Import(bytes.NewReader(bytes.Repeat([]byte(name), size)[:size]), size)
		err = errors.Join(err, e, pins.add(name, origin.Image{Layers: []origin.Descriptor{{Digest: d, Size: size}}}, true))
	}
	removed := pins.byName["removed"].image
	expect := func(layers int64, err error) {
		t.Helper()
		if u, e := st.Usage(); err != nil || e != nil || u.Used/size != layers {
			t.Fatalf("%d bytes are cached, want %d layers: %v", u.Used, layers, errors.Join(err, e))
		}
	}
	expect(2, errors.Join(err, pins.remove("removed")))
	err = errors.Join(pins.add("removed", removed, true), os.WriteFile(filepath.Join(dir, "filler"), make([]byte, 23<<20), 0o600))
	expect(1, errors.Join(err, pins.remove("removed")))
}
