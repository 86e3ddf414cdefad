package kernels

import (
	"bytes"
	"crypto/md5"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/sylabs/sif/v2/pkg/sif"
)

// A tree is the content of files, by path.
type tree map[string][]byte

// A kind is something to mount.
type kind struct {
	name  string
	large int // the size of its largest file
}

var (
	directory = kind{"dir", 2<<20 + 12345}
	model     = kind{"model", 8<<20 + 12345} // a directory with a file that is a layer of its own
	sifFile   = kind{"sif", 2<<20 + 12345}
	kinds     = []kind{directory, sifFile, model}
)

// version returns the files of version 1, 2 or 3. Their sizes are the same in all.
func (k kind) version(v int) tree {
	random := func(seed, size int) []byte {
		b := make([]byte, size)
		_, _ = rand.NewChaCha8([32]byte{byte(seed)}).Read(b)
		return b
	}
	return tree{
		"large":     random(v, k.large),
		"sub/small": random(10+v, 100_000),
		"sub/same":  random(20, 100_000),
	}
}

// writeVersions writes each version as DIR/V/NAME, all with the same modification time.
func (k kind) writeVersions(t *testing.T, dir string) {
	for v := 1; v <= 3; v++ {
		top, squashfs := fmt.Sprint(dir, "/", v, "/", k.name), t.TempDir()+"/squashfs"
		for name, content := range k.version(v) {
			path := filepath.Join(top, name)
			must(t, os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, content, 0o644), os.Chmod(path, 0o644))
		}
		if k == sifFile {
			run(t, "mksquashfs", top, squashfs, "-all-time", "0", "-mkfs-time", "0")
			must(t, os.RemoveAll(top))
			writeSIF(t, squashfs, top)
		}
		run(t, "find", top, "-exec", "touch", "-d", "2020-01-01", "{}", "+")
	}
}

// writeSIF is reproducible, so that the versions have equal headers.
func writeSIF(t *testing.T, squashfs, path string) {
	content, err := os.ReadFile(squashfs)
	must(t, err)
	root, err := sif.NewDescriptorInput(sif.DataPartition, bytes.NewReader(content),
		sif.OptPartitionMetadata(sif.FsSquash, sif.PartPrimSys, "amd64"))
	must(t, err)
	container, err := sif.CreateContainerAtPath(path, sif.OptCreateDeterministic(), sif.OptCreateWithDescriptors(root))
	must(t, err)
	must(t, container.UnloadContainer())
}

// A reading is the result of reading a file up to its end or the first error.
type reading struct {
	mode       string
	code, size int
	sum        string
}

func (r reading) failed() bool { return r.code != 0 }

// matches reports whether the bytes were those of content or, before an error, of its start.
func (r reading) matches(content []byte) bool {
	if r.failed() {
		content = content[:min(r.size, len(content))]
	}
	return r.sum == fmt.Sprintf("%x", md5.Sum(content))
}

// readFiles reads a mount as the user, and fails the test unless it has the paths of want.
func (n *node) readFiles(t *testing.T, mount string, want tree) map[string]reading {
	t.Helper()
	files := map[string]reading{}
	for line := range strings.Lines(n.run(t, "user", "read_files %s", mount)) {
		var path string
		var r reading
		if _, err := fmt.Sscan(line, &path, &r.mode, &r.code, &r.size, &r.sum); err != nil {
			t.Fatalf("%q: %v", line, err)
		}
		files[path] = r
	}
	if got, want := slices.Sorted(maps.Keys(files)), slices.Sorted(maps.Keys(want)); !slices.Equal(got, want) {
		t.Fatalf("%s on %s has %v, want %v", mount, n.name, got, want)
	}
	return files
}

// expectFiles fails the test unless a mount shows exactly these files.
func (n *node) expectFiles(t *testing.T, mount string, want tree, mode string) {
	t.Helper()
	for path, r := range n.readFiles(t, mount, want) {
		mode := mode
		if r.mode != mode && strings.Contains(n.run(t, "root", "cat /proc/mounts"), " "+mount+"/"+path+" ") {
			mode = "644" // of a bind-mounted file: see docs/reference/models.md
		}
		if r.failed() || !r.matches(want[path]) || r.mode != mode {
			t.Errorf("%s/%s on %s: %+v, want MD5 %x and mode %s", mount, path, n.name, r, md5.Sum(want[path]), mode)
		}
	}
}
