package store

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

const usersText = "a week of work"

var usersFiles = []string{
	"tmp/results.csv", "tmp/warm-start.dat", "tmp/lock-order.txt", "images/app.sif", "pins/map.json", "files/run1/out.dat", "blobs/cells.tif",
}

func plant(t *testing.T, file string) {
	t.Helper()
	old := time.Now().Add(-48 * time.Hour)
	err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o700), os.WriteFile(file, []byte(usersText), 0o600), os.Chtimes(file, old, old))
	if err != nil {
		t.Fatal(err)
	}
}

func TestDirectoryWithUsersFilesIsNoStore(t *testing.T) {
	for _, name := range append([]string{"host", "usage", "files/notes.txt", "files/ref/genome.fa", "formats.txt"}, usersFiles...) {
		dir := t.TempDir()
		plant(t, dir+"/"+name)
		_, err := Open(dir, Options{})
		if err == nil || !strings.Contains(err.Error(), "holds other files ("+strings.TrimSuffix(name, "/out.dat")+")") {
			t.Errorf("%s: got %v, want a refusal that names it", name, err)
		}
		entries, _ := os.ReadDir(dir)
		if text, _ := os.ReadFile(dir + "/" + name); string(text) != usersText || len(entries) != 1 {
			t.Errorf("%s: it has %q, and the directory has %v", name, text, entries)
		}
	}
}

func TestUsersFilesInAStoreStay(t *testing.T) {
	dir := t.TempDir()
	openStore(t, dir, Options{}).Close()
	for _, name := range usersFiles {
		plant(t, dir+"/"+name)
	}
	s := openStore(t, dir, Options{})
	_, imagesErr := s.Images()
	_, pinsErr := s.Pins()
	_, gcErr := s.GC(GCOptions{Target: 1, Manual: true})
	if err := errors.Join(imagesErr, pinsErr, gcErr); err != nil {
		t.Fatal(err)
	}
	s.EvictUnused(1 << 30)
	for _, name := range usersFiles {
		if text, err := os.ReadFile(dir + "/" + name); string(text) != usersText {
			t.Errorf("%s has %q: %v", name, text, err)
		}
	}
}

func TestStoreOpensWithoutItsControlFiles(t *testing.T) {
	dir := t.TempDir()
	s := openStore(t, dir, Options{})
	err := errors.Join(s.PutBytes(KindManifest, Key("m"), []byte("{}")), s.PutImage(Image{Key: Key("i")}), s.Pin(Key("i"), nil), s.Close())
	if err != nil {
		t.Fatal(err)
	}
	for _, left := range []string{"tmp/4711-1", "tmp/warm-4711-2", "tmp/lock-" + Key("t"), "blobs/" + Key("b") + "-14"} {
		plant(t, dir+"/"+left)
	}
	if err := errors.Join(os.Remove(dir+"/format"), os.Remove(dir+"/usage")); err != nil {
		t.Fatal(err)
	}
	pins, err := openStore(t, dir, Options{}).Pins()
	if left, _ := os.ReadDir(dir + "/tmp"); err != nil || len(pins) != 1 || len(left) > 0 {
		t.Errorf("it has the pins %v and the temporary files %v: %v", pins, left, err)
	}
}
