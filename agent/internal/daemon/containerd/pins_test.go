package containerd

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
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
	defer unix.Unmount(dir, unix.MNT_DETACH)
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

	// An image whose base another one shares keeps only that.
	top, err := st.Import(bytes.NewReader(make([]byte, size)), size)
	rolled := origin.Image{Layers: []origin.Descriptor{pins.byName["kept"].image.Layers[0], {Digest: top, Size: size}}, DiffIDs: make([]ztoc.Digest, 2)}
	expect(2, errors.Join(err, pins.add("rolled", rolled, true), pins.remove("kept")))
	expect(1, pins.trim("rolled", 1))

	// An image that reads files from a removed one frees that one's layer too.
	_, e := st.Import(strings.NewReader("evicted first"), 13)
	donor, err := st.Import(bytes.NewReader(make([]byte, size)), size)
	own := ztoc.BlobRef{Digest: ztoc.DigestOf([]byte("not cached")), Size: 10}
	rebuilt := origin.Image{Digest: ztoc.DigestOf(nil), Layers: []origin.Descriptor{{Digest: own.Digest, Size: own.Size}}}
	record := store.Image{Key: rebuilt.Digest.Hex(), Blobs: []ztoc.BlobRef{own}, Donors: []ztoc.BlobRef{{Digest: donor, Size: size}}}
	expect(2, errors.Join(err, e, st.PutImage(record), pins.add("rebuilt", rebuilt, true)))
	expect(1, pins.remove("rebuilt"))

	// What was unpinned while there was room goes when the disk fills up.
	expect(1, errors.Join(os.Remove(filepath.Join(dir, "filler")), pins.remove("rolled")))
	if err := os.WriteFile(filepath.Join(dir, "filler"), make([]byte, 25<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), diskInterval*3/2)
		defer cancel()
		limitDisk(ctx, st, fullDisk, slog.Default())
	})
	expect(0, nil)
}
