package dirimage

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/ztoc"
)

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// create makes files in a new directory. A content of "-> X" is a symbolic link, "=> X" a hard link, and "/" a
// directory. "$TOP" stands for the new directory.
func create(t testing.TB, files ...[2]string) string {
	top, err := filepath.EvalSymlinks(t.TempDir())
	check(t, err)
	for _, f := range files {
		path, content := filepath.Join(top, f[0]), strings.ReplaceAll(f[1], "$TOP", top)
		check(t, os.MkdirAll(filepath.Dir(path), 0o755))
		if target, ok := strings.CutPrefix(content, "-> "); ok {
			check(t, os.Symlink(target, path))
		} else if target, ok := strings.CutPrefix(content, "=> "); ok {
			check(t, os.Link(filepath.Join(top, target), path))
		} else if content == "/" {
			check(t, os.Mkdir(path, 0o755))
		} else {
			check(t, os.WriteFile(path, []byte(content), 0o644))
		}
	}
	return top
}

func openDir(t testing.TB, path string, user *userfile.User) *userfile.Dir {
	dir, err := userfile.OpenDir(t.Context(), path, user)
	check(t, err)
	t.Cleanup(func() { dir.Close() })
	return dir
}

// transmitted lists a tree, and returns the listing as another node gets it.
func transmitted(t testing.TB, path string) *Listing {
	l, _, err := List(t.Context(), openDir(t, path, nil))
	check(t, err)
	packed, digest, err := l.Encode()
	check(t, err)
	var sizes []int64
	for i := range l.Layers {
		sizes = append(sizes, l.LayerSize(i))
	}
	decoded, err := NewEncoded(packed, digest, sizes).Decode()
	check(t, err)
	decoded.Exits = l.Exits
	if !reflect.DeepEqual(l, decoded) {
		t.Fatalf("encoded %+v\ndecoded %+v", l, decoded)
	}
	return decoded
}

// shown returns what a mount shows but for directories, in the notation of create.
func shown(t *testing.T, path string) map[string]string {
	l := transmitted(t, path)
	r, files := NewReader(openDir(t, l.Root, nil), l), map[string]string{}
	for i := range l.Layers {
		blob := make([]byte, r.Layer(i).Len())
		_, err := r.Read(t.Context(), blob, r.Layer(i).Start)
		check(t, err)
		for _, e := range l.Entries(i) {
			switch e.Type {
			case ztoc.TypeReg:
				files[e.Name] = string(blob[e.Offset:][:e.Size])
			case ztoc.TypeSymlink:
				files[e.Name] = "-> " + e.Linkname
			case ztoc.TypeHardlink:
				files[e.Name] = "=> " + e.Linkname
			case ztoc.TypeFifo:
				files[e.Name] = "fifo"
			}
		}
	}
	return files
}

func TestLinks(t *testing.T) {
	outside := [][2]string{{"blobs/1", "weights"}, {"extra/a", "A"}, {"extra/b", "-> a"}, {"extra/again", "-> ../extra"}, {"extra/c", "-> ../blobs/1"}}
	for name, tt := range map[string]struct {
		files [][2]string
		want  map[string]string
	}{
		"a Hugging Face snapshot": {
			[][2]string{{"model", "-> ../blobs/1"}, {"sub/copy", "-> ../../blobs/1"}, {"z", "-> $TOP/extra/a"}},
			map[string]string{"model": "weights", "sub/copy": "=> model", "z": "A"},
		},
		"within the tree": {
			[][2]string{{"lib/x", "X"}, {"bin/up", "-> ../lib/x"}, {"bin/absolute", "-> $TOP/tree/lib/x"}, {"around", "-> ../tree/lib"}, {"y", "=> tree/lib/x"}},
			map[string]string{"lib/x": "X", "bin/up": "-> ../lib/x", "bin/absolute": "-> ../lib/x", "around": "-> lib", "y": "=> lib/x"},
		},
		"to a directory outside": {
			[][2]string{{"d", "-> ../extra"}},
			map[string]string{"d/a": "A", "d/b": "-> a", "d/c": "weights", "d/again": "-> $TOP/extra"},
		},
		"to nowhere, in loops and to devices": {
			[][2]string{{"gone", "-> ../gone"}, {"self", "-> ../tree/self"}, {"up", "-> .."}, {"root", "-> /"}, {"null", "-> /dev/null"}},
			map[string]string{"gone": "-> ../gone", "self": "-> ../tree/self", "up": "-> $TOP", "root": "-> /", "null": "-> /dev/null"},
		},
		"to the kernel's files": {
			[][2]string{{"cpus", "-> /proc/cpuinfo"}, {"mtab", "-> /proc/self/mounts"}, {"devices", "-> /sys/devices"}},
			map[string]string{"cpus": "-> /proc/cpuinfo", "mtab": "-> /proc/self/mounts", "devices": "-> /sys/devices"},
		},
		"an environment": {
			[][2]string{{"pyvenv.cfg", ""}, {"bin/python", "-> $TOP/blobs/1"}, {"bin/python3", "-> python"}, {"cfg", "-> $TOP/tree/pyvenv.cfg"}},
			map[string]string{"pyvenv.cfg": "", "bin/python": "-> $TOP/blobs/1", "bin/python3": "-> python", "cfg": "-> pyvenv.cfg"},
		},
		"a sandbox": {
			[][2]string{{".singularity.d", "/"}, {"etc/mtab", "-> /proc/mounts"}, {"up", "-> ../blobs/1"}},
			map[string]string{"etc/mtab": "-> /proc/mounts", "up": "-> ../blobs/1"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			files := outside
			for _, f := range tt.files {
				files = append(files, [2]string{"tree/" + f[0], f[1]})
			}
			top := create(t, files...)
			for name, content := range tt.want {
				tt.want[name] = strings.ReplaceAll(content, "$TOP", top)
			}
			if got := shown(t, top+"/tree"); !maps.Equal(got, tt.want) {
				t.Errorf("got  %q\nwant %q", got, tt.want)
			}
		})
	}
}

func TestOddNamesAndSpecialFiles(t *testing.T) {
	want := map[string]string{
		"new\nline": "1", "\xff\xfe": "2", " -*?\\": "3", ".wh.empty": "4", "empty": "", strings.Repeat("n", 255): "5",
		"large": strings.Repeat("large", minAlone/4),
	}
	var files [][2]string
	for name, content := range want {
		files = append(files, [2]string{name, content})
	}
	top := create(t, files...)
	check(t, syscall.Mkfifo(top+"/pipe", 0o644))
	want["pipe"] = "fifo"
	t.Chdir(top)
	socket, err := net.Listen("unix", "socket")
	check(t, err)
	defer socket.Close()
	if got := shown(t, top); !maps.Equal(got, want) {
		t.Errorf("got %.40q", got)
	}
	if got := shown(t, create(t)); len(got) != 0 {
		t.Errorf("an empty directory has %q", got)
	}
}

func TestChangedFileIsAnError(t *testing.T) {
	rewrite := func(path string, was os.FileInfo) error {
		return errors.Join(os.WriteFile(path, []byte("two"), 0o644), os.Chtimes(path, was.ModTime(), was.ModTime()))
	}
	for name, tt := range map[string]struct {
		do   func(path string, was os.FileInfo) error
		want error
	}{
		"new hard link": {func(path string, _ os.FileInfo) error { return os.Link(path, path+"2") }, nil},
		"chmod":         {func(path string, _ os.FileInfo) error { return os.Chmod(path, 0o600) }, nil},
		"cp -p":         {rewrite, userfile.ErrChanged},
		"removed":       {func(path string, _ os.FileInfo) error { return os.Remove(path) }, userfile.ErrChanged},
		"truncated":     {func(path string, _ os.FileInfo) error { return os.Truncate(path, 1) }, userfile.ErrChanged},
		"replaced by a file with two links": {func(path string, was os.FileInfo) error {
			return errors.Join(rewrite(path+"2", was), os.Remove(path), os.Link(path+"2", path))
		}, userfile.ErrChanged},
		"replaced by a FIFO": {func(path string, _ os.FileInfo) error {
			return errors.Join(os.Remove(path), syscall.Mkfifo(path, 0o644))
		}, userfile.ErrChanged},
		"replaced by a link": {func(path string, _ os.FileInfo) error {
			return errors.Join(os.Rename(path, path+"2"), os.Symlink(path+"2", path))
		}, userfile.ErrChanged},
	} {
		top := create(t, [2]string{"sub/file", "one"})
		l := transmitted(t, top)
		was, err := os.Stat(top + "/sub/file")
		check(t, err)
		r, b := NewReader(openDir(t, top, nil), l), make([]byte, 3)
		if name == "cp -p" { // only the bytes tell it from chmod
			_, err = r.Read(t.Context(), b[:1], 0)
			check(t, err)
		}
		check(t, tt.do(top+"/sub/file", was))
		_, err = r.Read(t.Context(), b, 0)
		if !errors.Is(err, tt.want) || err == nil && string(b) != "one" || err != nil && !strings.Contains(err.Error(), "sub/file") {
			t.Errorf("%s: read %q, %v", name, b, err)
		}
	}
}

// createPublic is create for a user without privileges, which it also returns. It makes only regular files.
func createPublic(t *testing.T, files ...[2]string) (string, *userfile.User) {
	top, err := os.MkdirTemp("/tmp", "muster-dir-") // TMPDIR may be private
	check(t, err)
	t.Cleanup(func() { os.RemoveAll(top) })
	check(t, errors.Join(os.Chmod(top, 0o755), os.CopyFS(top, os.DirFS(create(t, files...)))))
	if os.Geteuid() == 0 {
		return top, &userfile.User{UID: 47110, GID: 47110}
	}
	return top, nil
}

func makeUnreadable(t *testing.T, path string) {
	check(t, os.Chmod(path, 0))
	t.Cleanup(func() { _ = os.Chmod(path, 0o755) })
}

func TestListingNeedsPermissionForEveryFile(t *testing.T) {
	for _, private := range []string{"tree", "tree/file", "tree/sub", "blobs/1", "blobs"} {
		top, user := createPublic(t, [2]string{"tree/file", "x"}, [2]string{"tree/sub/file", "x"}, [2]string{"blobs/1", "x"})
		check(t, os.Symlink("../blobs/1", top+"/tree/link"))
		_, _, err := List(t.Context(), openDir(t, top+"/tree", user))
		check(t, err)
		makeUnreadable(t, top+"/"+private)
		if _, _, err := List(t.Context(), openDir(t, top+"/tree", user)); !errors.Is(err, fs.ErrPermission) {
			t.Errorf("without permission for %s: %v", private, err)
		}
	}
}

func TestSandboxLacksWhatItsUserMayNotRead(t *testing.T) {
	top, user := createPublic(t, [2]string{".singularity.d/runscript", "x"}, [2]string{"etc/shadow", "x"}, [2]string{"root/key", "x"})
	makeUnreadable(t, top+"/etc/shadow")
	makeUnreadable(t, top+"/root")
	l, _, err := List(t.Context(), openDir(t, top, user))
	check(t, err)
	for name, want := range map[string]bool{".singularity.d/runscript": true, "root": true, "etc/shadow": false, "root/key": false} {
		if got := l.Find(name) != nil; got != want {
			t.Errorf("%s is listed: %v", name, got)
		}
	}
	makeUnreadable(t, top)
	if _, _, err := List(t.Context(), openDir(t, top, user)); !errors.Is(err, fs.ErrPermission) {
		t.Errorf("without permission for the sandbox: %v", err)
	}
}

func TestUsersShareOnlyFilesThatAllMayRead(t *testing.T) {
	for mode, shared := range map[uint32]bool{0o644: true, 0o640: false} {
		l := &Listing{Layers: [][]Entry{{file("a", 1, 0), file("b", 1, 0)}}}
		l.Layers[0][1].Mode = syscall.S_IFREG | mode
		if got := l.Identity(0, 1) == l.Identity(0, 2); got != shared {
			t.Errorf("mode %o: shared is %v", mode, got)
		}
	}
}

func file(name string, size int64, changed time.Duration) Entry {
	e := Entry{Name: name}
	e.Mode, e.Size, e.ModTime, e.ChangeTime = syscall.S_IFREG|0o644, size, int64(changed), int64(changed)
	return e
}

// newBytes returns the size of the layers of after that before lacks.
func newBytes(t *testing.T, before, after []Entry) (bytes int64) {
	old, err := arrange("/env", before)
	check(t, err)
	cached := map[string]bool{}
	for i := range old.Layers {
		cached[old.Identity(i, 0)] = true
	}
	l, err := arrange("/env", after)
	check(t, err)
	for i := range l.Layers {
		if !cached[l.Identity(i, 0)] {
			bytes += l.LayerSize(i)
		}
	}
	return bytes
}

func TestAChangeAffectsFewPacks(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	var env, compiled, upgraded []Entry
	var total, compiledBytes, upgradedBytes int64
	for i := range 20_000 { // 100 packages, installed one after the other
		pkg := i / 200
		e := file(fmt.Sprintf("lib/package%d/%d.py", pkg, i), 1+random.Int64N(20_000), time.Duration(pkg)*time.Second)
		env, total = append(env, e), total+e.Size
		if i%50 == 0 {
			compiled, compiledBytes = append(compiled, file(e.Name+"c", e.Size, time.Hour)), compiledBytes+e.Size
		}
		if pkg == 40 {
			e.ModTime, e.ChangeTime, upgradedBytes = int64(time.Hour), int64(time.Hour), upgradedBytes+e.Size
		}
		upgraded = append(upgraded, e)
	}
	edited := append([]Entry{}, env...)
	edited[777].ModTime, edited[777].ChangeTime = int64(time.Hour), int64(time.Hour)
	for name, tt := range map[string]struct {
		after   []Entry
		changed int64
	}{
		"one file is edited":           {edited, edited[777].Size},
		"one package is upgraded":      {upgraded, upgradedBytes},
		"every package gets new files": {append(compiled, env...), compiledBytes},
	} {
		if got := newBytes(t, env, tt.after); got < tt.changed || got > tt.changed+total/25 {
			t.Errorf("%s: %d of %d bytes changed, and %d would be read", name, tt.changed, total, got)
		}
	}
}

func TestLimits(t *testing.T) {
	for _, size := range []int64{1 << 20, minAlone - 1, minAlone, 1 << 30} {
		var files []Entry
		for i := range 10_000 {
			files = append(files, file(fmt.Sprint(i), size, 0))
		}
		if l, err := arrange("/", files); err != nil || len(l.Layers) > maxAlone+maxPacks {
			t.Errorf("files of %d bytes: %v, or too many layers", size, err)
		}
	}
	if _, err := arrange("/", []Entry{file("a", MaxSize, 0), file("b", 1, 0)}); !errors.Is(err, ztoc.ErrTooLarge) {
		t.Errorf("beyond the size: %v", err)
	}
	for _, names := range [][3]string{{"a", "b", "c"}, {"a/b", "a/b", "c"}} {
		dir := openDir(t, create(t, [2]string{names[0], ""}, [2]string{names[1], ""}, [2]string{names[2], ""}), nil)
		_, _, err := list(t.Context(), dir, 3)
		check(t, err)
		if _, _, err := list(t.Context(), dir, 2); !errors.Is(err, ztoc.ErrTooLarge) || !strings.Contains(err.Error(), "at most 2 files") {
			t.Errorf("beyond the number of files: %v", err)
		}
	}
}

func TestListingMustMatchItsManifest(t *testing.T) {
	packed, digest, err := transmitted(t, create(t, [2]string{"a", "one"})).Encode()
	check(t, err)
	if _, err := NewEncoded(packed, ztoc.DigestOf(nil), []int64{3}).Decode(); !errors.Is(err, ztoc.ErrMismatch) {
		t.Errorf("another digest: %v", err)
	}
	if _, err := NewEncoded(packed, digest, []int64{4}).Decode(); !errors.Is(err, ztoc.ErrInvalid) {
		t.Errorf("another size: %v", err)
	}
}

func FuzzDecode(f *testing.F) {
	f.Add(transmitted(f, create(f, [2]string{"a/b", "one"}, [2]string{"a/c", "-> b"}, [2]string{"d", "=> a/b"})).encode())
	sparse := file("sparse", 100, 0)
	sparse.Holes = []ztoc.Range{{End: 10}, {Start: 50, End: 100}}
	f.Add((&Listing{Root: "/", Layers: [][]Entry{{sparse}}}).encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		l, ok := decode(b)
		if !ok {
			return
		}
		if again, ok := decode(l.encode()); !ok || !bytes.Equal(again.encode(), l.encode()) {
			t.Fatalf("%+v does not survive encoding", l)
		}
		for i := range l.Layers {
			for _, e := range l.Entries(i) {
				if e.Sparse == nil && e.Offset+e.Size > l.LayerSize(i) {
					t.Fatalf("%+v is outside its layer", e)
				}
				for _, x := range e.Sparse {
					if x.Len <= 0 || x.Offset+x.Len > l.LayerSize(i) || x.FileOff+x.Len > e.Size {
						t.Fatalf("%+v of %+v is outside its layer or file", x, e)
					}
				}
			}
		}
	})
}

func TestOnlyBookkeepingMayBeUnreadable(t *testing.T) {
	for unreadable, omitted := range map[string]bool{
		"lost+found": true, ".locks": true, "blobs/1.lock": true, "poetry.lock": false, "etc/labels": false,
	} {
		top, user := createPublic(t, [2]string{"lost+found/1", "x"}, [2]string{".locks/1", ""}, [2]string{"blobs/1.lock", ""},
			[2]string{"poetry.lock", "x"}, [2]string{"bin/1", "x"}, [2]string{"dev/1", "x"}, [2]string{"etc/labels", "x"})
		makeUnreadable(t, top+"/"+unreadable)
		if _, _, err := List(t.Context(), openDir(t, top, user)); omitted != (err == nil) {
			t.Errorf("without permission for %s: %v", unreadable, err)
		}
	}
}

func TestDistantTimeStaysInTheFuture(t *testing.T) {
	top := create(t, [2]string{"file", "x"})
	distant := unix.Timespec{Sec: time.Date(2400, 1, 1, 0, 0, 0, 0, time.UTC).Unix()}
	check(t, unix.UtimesNano(top+"/file", []unix.Timespec{distant, distant}))
	info, err := os.Stat(top + "/file") // the file system may have a lower limit
	check(t, err)
	if got, want := transmitted(t, top).Entries(0)[0].ModTime.Year(), min(info.ModTime().Year(), 2262); got != want {
		t.Errorf("the year is %d, want %d", got, want)
	}
}

func TestExitsHaveOneLinkForEachRedirection(t *testing.T) {
	otherFileSystem, err := os.MkdirTemp("/dev/shm", "exits-")
	check(t, err)
	defer os.Remove(otherFileSystem)
	top := create(t, [][2]string{
		{"real/a", "1"},
		{"real/b", "2"},
		{"alias", "-> real"},
		{"current", "-> real/b"},
		{"tree/direct", "-> ../real/a"},
		{"tree/a", "-> $TOP/alias/a"},
		{"tree/b", "-> ../alias/b"},
		{"tree/c", "-> ../current"},
		{"tree/within", "-> a"},
		{"tree/memory", "-> " + otherFileSystem},
	}...)
	if got := transmitted(t, top+"/tree").Exits; fmt.Sprint(got) != "[memory a c]" {
		t.Errorf("got %q", got)
	}
}
