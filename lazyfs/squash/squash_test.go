package squash_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/lazyfs/squash"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/tests/e2e/compare"
	"github.com/muster-hpc/muster/ztoc"
)

// table merges one layer of size bytes.
func table(t testing.TB, size int64, entries ...ztoc.Entry) *tree.Table {
	t.Helper()
	var b bytes.Buffer
	layer := tree.Layer{LayerRef: tree.LayerRef{Blob: ztoc.BlobRef{Digest: "sha256:x", Size: size}, Size: size}, Entries: entries}
	if _, err := tree.Build(&b, []tree.Layer{layer}, tree.Options{}); err != nil {
		t.Fatal(err)
	}
	tab, err := tree.Open(b.Bytes())
	if err != nil {
		t.Fatal(err)
	}
	return tab
}

// assemble writes what im describes over one layer into a file.
func assemble(t testing.TB, im *squash.Image, layer []byte) string {
	t.Helper()
	f, err := os.Create(filepath.Join(t.TempDir(), "image.sqsh"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	for _, r := range im.Runs {
		from := [][]byte{layer, im.Meta}[r.Layer]
		if _, err := f.WriteAt(from[r.Offset:r.Offset+r.Len], r.FileOff); err != nil {
			t.Fatal(err)
		}
	}
	if err := f.Truncate(im.Size); err != nil {
		t.Fatal(err)
	}
	return f.Name()
}

const block = 128 << 10

// TestReaders holds what the kernel and unsquashfs find in a file against what went into it: sizes around the block, data at odd
// places, holes, names in a directory that is long enough for an index.
func TestReaders(t *testing.T) {
	layer := make([]byte, 4<<20)
	rand.NewChaCha8([32]byte{1}).Read(layer)
	for i := range 2 * block {
		layer[i] &= 7 // compressible
	}
	entries := []ztoc.Entry{{Name: "many", Type: ztoc.TypeDir, Mode: 0o755}}
	want := map[string]string{}
	file := func(name string, off, size int64) {
		entries = append(entries, ztoc.Entry{Name: name, Type: ztoc.TypeReg, Mode: 0o644, UID: 7, GID: 9, Offset: off, Size: size, ModTime: time.Unix(1e9, 0)})
		want[name] = string(layer[off : off+size])
	}
	for i, size := range []int64{0, 1, 4095, block - 1, block, block + 1, 3*block + 77} {
		file(fmt.Sprintf("size-%d", size), int64(i)*517, size)
	}
	for i := range int64(3000) {
		file(fmt.Sprintf("many/%s-%d", strings.Repeat("é", int(i%40)), i), i*31, i%300)
	}
	for i := range int64(9) { // several batches, which end inside files
		file(fmt.Sprint("large-", i), i*1000, 2<<20+5)
		file(fmt.Sprint("between-", i), i*1000+1, 50_000)
	}
	file("large-copy", 1000, 2<<20+5)
	file("small-copy", 1001, 50_000)
	holes := ztoc.Entry{Name: "holes", Type: ztoc.TypeReg, Mode: 0o600, Size: 9*block + 5, Sparse: []ztoc.Extent{
		{FileOff: 1000, Offset: 99, Len: 10}, {FileOff: 5*block - 3, Offset: 4000, Len: block + 20}, {FileOff: 9*block + 1, Offset: 3, Len: 2},
	}}
	content := make([]byte, holes.Size)
	for _, x := range holes.Sparse {
		copy(content[x.FileOff:], layer[x.Offset:x.Offset+x.Len])
	}
	want["holes"] = string(content)
	entries = append(entries, holes, ztoc.Entry{Name: "again", Type: ztoc.TypeHardlink, Linkname: "size-1"}, ztoc.Entry{Name: "link", Type: ztoc.TypeSymlink, Linkname: "many/x"})
	want["again"] = want["size-1"]

	tab := table(t, int64(len(layer)), entries...)
	im, err := squash.New(tab, tree.Presentation{})
	if err != nil {
		t.Fatal(err)
	}
	if again, _ := squash.New(tab, tree.Presentation{}); !bytes.Equal(again.Meta, im.Meta) || again.Size != im.Size {
		t.Error("made twice, not the same")
	}
	t.Run("New", func(t *testing.T) { checkReaders(t, assemble(t, im, layer), want) })
	t.Run("Write", func(t *testing.T) {
		path, packed := filepath.Join(t.TempDir(), "image.sqsh"), write(t, tab, layer, 3)
		if !bytes.Equal(packed, write(t, tab, layer, 1)) {
			t.Error("the bytes depend on the number of workers")
		}
		if err := os.WriteFile(path, packed, 0o644); err != nil {
			t.Fatal(err)
		}
		checkReaders(t, path, want)
	})
}

func write(t *testing.T, tab *tree.Table, layer []byte, workers int) []byte {
	t.Helper()
	read := func(_ context.Context, _ int, off int64, p []byte) error {
		copy(p, layer[off:])
		return nil
	}
	var b bytes.Buffer
	superblock, err := squash.Write(t.Context(), &b, tab, tree.Presentation{}, slices.Repeat([]squash.LayerReader{read}, workers))
	if err != nil {
		t.Fatal(err)
	}
	copy(b.Bytes(), superblock)
	return b.Bytes()
}

func checkReaders(t *testing.T, path string, want map[string]string) {
	unpacked, mounted := filepath.Join(t.TempDir(), "root"), t.TempDir()
	run(t, "unsquashfs", "-quiet", "-no-progress", "-dest", unpacked, path)
	run(t, "mount", "-t", "squashfs", "-o", "loop,ro", path, mounted)
	t.Cleanup(func() { run(t, "umount", mounted) })
	for _, dir := range []string{unpacked, mounted} {
		for name, content := range want {
			if got, err := os.ReadFile(filepath.Join(dir, name)); err != nil || string(got) != content {
				t.Errorf("%s: %d bytes, %v; want %d", name, len(got), err, len(content))
			}
		}
		if _, err := os.Stat(filepath.Join(dir, "many", "none")); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("a name that is not there: %v", err)
		}
	}
	a, err := compare.Walk(t.Context(), mounted, compare.Options{})
	if err != nil {
		t.Fatal(err)
	}
	b, err := compare.Walk(t.Context(), unpacked, compare.Options{})
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range compare.Diff(a, b, compare.DiffOptions{}) {
		t.Error(d)
	}
}

func run(t testing.TB, name string, args ...string) {
	t.Helper()
	if testing.Short() {
		t.Skip("needs squashfs-tools")
	}
	if out, err := exec.CommandContext(context.WithoutCancel(t.Context()), name, args...).CombinedOutput(); err != nil {
		t.Fatalf("%s %v (tests/setup installs squashfs-tools): %v: %s", name, args, err, out)
	}
}

// TestImpossible: what squashfs has no room for is refused, and soon.
func TestImpossible(t *testing.T) {
	var owners []ztoc.Entry
	for i := range 70_000 {
		owners = append(owners, ztoc.Entry{Name: fmt.Sprint(i), Type: ztoc.TypeReg, UID: i})
	}
	for name, tab := range map[string]*tree.Table{
		"owners": table(t, 1, owners...),
		"hole":   table(t, 1, ztoc.Entry{Name: "f", Type: ztoc.TypeReg, Size: 1 << 61, Sparse: []ztoc.Extent{{FileOff: 5, Len: 1}}}),
		"layer":  table(t, 1<<62),
	} {
		if _, err := squash.New(tab, tree.Presentation{}); !errors.Is(err, squash.ErrImpossible) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
