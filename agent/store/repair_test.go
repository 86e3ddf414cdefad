package store

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

// flipBit changes one bit of a file and restores its modification time.
func flipBit(t *testing.T, path string, off int64) {
	t.Helper()
	st, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	b := make([]byte, 1)
	f.ReadAt(b, off)
	if _, err := f.WriteAt([]byte{b[0] ^ 1}, off); err != nil {
		t.Fatal(err)
	}
	if err := os.Chtimes(path, st.ModTime(), st.ModTime()); err != nil {
		t.Fatal(err)
	}
}

func TestDamagedSmallFileIsRemovedWhileInUse(t *testing.T) {
	for _, kind := range []Kind{KindZtoc, KindTable, KindManifest, KindProfile, KindRef} {
		dir := t.TempDir()
		s := openStore(t, dir, Options{})
		put(t, s, kind, "a", content(1, 600_000))
		f, err := s.Get(kind, "a")
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		flipBit(t, f.Name(), 400_000)
		later := openStore(t, dir, Options{})
		if err := later.Link(kind, "a", "b"); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%s: linking a damaged file: %v", kind, err)
		}
		if later.Has(kind, "a") || later.Has(kind, "b") {
			t.Errorf("%s: the damaged file is still there", kind)
		}
	}
}

func TestSealWithoutExtendedAttributes(t *testing.T) {
	dir := t.TempDir()
	if err := unix.Mount("ramfs", dir, "ramfs", 0, ""); err != nil {
		t.Skipf("cannot mount a ramfs: %v", err)
	}
	t.Cleanup(func() { unix.Unmount(dir, unix.MNT_DETACH) })
	s := openStore(t, dir+"/s", Options{})
	put(t, s, KindTable, "first", content(1, 5000))
	if err := s.Rename(KindTable, "first", "a"); err != nil || !has(s, KindTable, "a") {
		t.Fatalf("an intact file was not opened: %v", err)
	}
	flipBit(t, s.path(filesDir, "table", "a"), 10)
	if has(openStore(t, s.Dir(), Options{}), KindTable, "a") {
		t.Error("a damaged file was opened")
	}
}

func TestModifiedCopyIsNotUsedUnverified(t *testing.T) {
	s := openStore(t, t.TempDir(), Options{})
	for key, change := range map[string]func(path string){
		"overwritten": func(path string) { os.WriteFile(path, []byte("hellO"), 0o600) },
		"truncated":   func(path string) { os.Truncate(path, 2) },
		"replaced":    func(path string) { os.WriteFile(path+"x", []byte("hellO"), 0o600); os.Rename(path+"x", path) },
	} {
		if err := s.PutSpare(KindBacking, key, 5, func(w io.Writer) error { _, err := io.WriteString(w, "hello"); return err }); err != nil {
			t.Fatal(err)
		}
		change(s.path(filesDir, "backing", key))
		if _, err := s.Spare(KindBacking, key); !errors.Is(err, ErrUnchecked) {
			t.Errorf("%s: %v", key, err)
		}
		if err := s.Check(KindBacking, key); err != nil || s.Has(KindBacking, key) {
			t.Errorf("%s: not removed: %v", key, err)
		}
	}
}

func TestDamagedBlobIsRestoredWhileInUse(t *testing.T) {
	data := content(1, 1<<20)
	ref := refOf(data)
	for name, damage := range map[string]func(path string) error{
		"emptied":     func(path string) error { return os.Truncate(path, 0) },
		"extended":    func(path string) error { return os.Truncate(path, 3<<20) },
		"overwritten": func(path string) error { return os.WriteFile(path, content(2, 1<<20+8192), 0o600) },
	} {
		dir := t.TempDir()
		running := openBlob(t, openStore(t, dir, Options{}), ref)
		if err := errors.Join(running.WriteAt(data, 0), damage(running.file.f.Name())); err != nil {
			t.Fatal(err)
		}
		later := openBlob(t, openStore(t, dir, Options{}), ref)
		if later.Present() != 0 {
			t.Errorf("%s: %d bytes count as present", name, later.Present())
		}
		for range 2 { // a first write may only release words that look like an eviction in progress
			if err := later.WriteAt(data, 0); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
		if err := running.Verify(t.Context()); err != nil {
			t.Errorf("%s: the first handle does not share the restored file: %v", name, err)
		}
	}
}

func TestUnmodifiedSurvivesReadsButNotWrites(t *testing.T) {
	dir, data := t.TempDir(), content(1, 100_000)
	b := openBlob(t, openStore(t, dir, Options{}), refOf(data))
	if err := b.WriteAt(data, 0); err != nil || b.Unmodified() {
		t.Fatalf("unmodified without a mark: %v", err)
	}
	b.MarkUnmodified()
	read := func() {
		if err := openBlob(t, openStore(t, dir, Options{}), refOf(data)).ReadAt(make([]byte, 10), 0); err != nil {
			t.Fatal(err)
		}
	}
	read()
	if !b.Unmodified() {
		t.Error("a read counts as a modification")
	}
	if _, err := b.file.f.WriteAt([]byte("x"), 5); err != nil {
		t.Fatal(err)
	}
	read()
	if b.Unmodified() {
		t.Error("a write was not noticed")
	}
}

func TestRepairControlFiles(t *testing.T) {
	garbage := func(path string) error { return os.WriteFile(path, content(3, 4096), 0o600) }
	truncate := func(path string) error { return os.Truncate(path, 0) }
	for _, tc := range []struct {
		name   string
		damage func(string) error
	}{
		{"", os.RemoveAll},
		{"blobs", os.RemoveAll},
		{"files", os.RemoveAll},
		{"pins", os.RemoveAll},
		{"tmp", os.RemoveAll},
		{"usage", os.RemoveAll},
		{"usage", truncate},
		{"usage", garbage},
		{"lock", os.RemoveAll},
		{"host", os.RemoveAll},
		{"host", garbage},
		{"format", os.RemoveAll},
		{"format", truncate},
		{"format", garbage},
	} {
		dir := t.TempDir() + "/s"
		s := openStore(t, dir, Options{Quota: 8 << 20})
		if err := errors.Join(tc.damage(filepath.Join(dir, tc.name)), s.Health()); err != nil {
			t.Fatalf("%q: %v", tc.name, err)
		}
		other := openStore(t, dir, Options{Quota: 8 << 20})
		for i := range 12 {
			data := content(uint64(i), 1<<20)
			b := openBlob(t, s, refOf(data))
			if err := b.WriteAt(data, 0); err != nil || !b.Complete() {
				t.Fatalf("%q: %v", tc.name, err)
			}
			b.Close()
		}
		put(t, s, KindRef, "a", []byte("text"))
		if used := other.used().Load(); used != s.used().Load() || used < 4<<20 || s.scan().total > 8<<20 {
			t.Errorf("%q: the counters are %d and %d, with %d bytes stored", tc.name, used, s.used().Load(), s.scan().total)
		}
		s.lock.lock()
		if other.lock.try() {
			t.Fatalf("%q: two processes hold the lock", tc.name)
		}
		s.lock.unlock()
	}
}

func TestHealthOfFullDisk(t *testing.T) {
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size=64m"); err != nil {
		t.Skipf("cannot mount a tmpfs: %v", err)
	}
	t.Cleanup(func() { unix.Unmount(dir, unix.MNT_DETACH) })
	s := openStore(t, dir+"/s", Options{})
	for _, taken := range []int{62 << 20, 64 << 20} {
		os.WriteFile(dir+"/other", bytes.Repeat([]byte{1}, taken), 0o600)
		if err := s.Health(); !errors.Is(err, ErrNoSpace) {
			t.Errorf("with %d bytes taken: %v", taken, err)
		}
	}
	if err := errors.Join(os.Remove(dir+"/other"), s.Health()); err != nil {
		t.Errorf("with room again: %v", err)
	}
}

func TestOpensPartlyDeletedStoreWithDamagedVersion(t *testing.T) {
	for version, remains := range map[string]string{"must": tmpDir, "mXster store 1\n": pinsDir} {
		dir := t.TempDir()
		must(t, os.WriteFile(dir+"/format", []byte(version), 0o600), os.Mkdir(dir+"/"+remains, 0o700))
		must(t, openStore(t, dir, Options{}).Health())
	}
}
