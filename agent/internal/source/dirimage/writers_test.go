package dirimage

import (
	"bytes"
	"errors"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
)

// lockers take a lock that lasts until the descriptor is closed.
var lockers = map[string]func(f *os.File, write bool) error{
	"flock": func(f *os.File, write bool) error {
		return unix.Flock(int(f.Fd()), map[bool]int{false: unix.LOCK_SH, true: unix.LOCK_EX}[write])
	},
	"fcntl": func(f *os.File, write bool) error {
		kind := map[bool]int16{false: unix.F_RDLCK, true: unix.F_WRLCK}[write]
		return unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: kind, Start: 1, Len: 1})
	},
}

func openFile(t *testing.T, path string, flags int) *os.File {
	f, err := os.OpenFile(path, flags, 0)
	check(t, err)
	t.Cleanup(func() { f.Close() })
	return f
}

func TestListRefusesAWritersLock(t *testing.T) {
	for kind, lock := range lockers {
		for _, name := range []string{"set/sub/data", "set/data.lock", "linked", "set", "set/sub"} {
			top := create(t, [2]string{"set/sub/data", "half"}, [2]string{"set/data.lock", ""},
				[2]string{"linked", "half"}, [2]string{"set/link", "-> ../linked"})
			flags := os.O_RDWR
			if isDir := name == "set" || name == "set/sub"; isDir && kind == "fcntl" {
				continue // a write lock needs a descriptor that is open for writing
			} else if isDir {
				flags = os.O_RDONLY
			}
			f := openFile(t, top+"/"+name, flags)
			for _, write := range []bool{false, true, false} {
				check(t, lock(f, write))
				_, _, err := List(t.Context(), openDir(t, top+"/set", nil))
				if errors.Is(err, userfile.ErrLocked) != write || (err != nil) != write {
					t.Errorf("%s on %s, for writing %v: %v", kind, name, write, err)
				}
			}
		}
	}
}

func TestListLargeSkipsALockedFile(t *testing.T) {
	content := string(bytes.Repeat([]byte("x"), minAlone))
	for kind, lock := range lockers {
		top := create(t, [2]string{"read", content}, [2]string{"written", content})
		check(t, errors.Join(lock(openFile(t, top+"/read", os.O_RDWR), false), lock(openFile(t, top+"/written", os.O_RDWR), true)))
		l, _, err := ListLarge(t.Context(), openDir(t, top, nil))
		check(t, err)
		if l.Find("read") == nil || l.Find("written") != nil {
			t.Errorf("%s: %+v", kind, l.Layers)
		}
	}
}

// The writer begins after the listing, and the reader has opened the file before that or not.
func TestOriginalIsNotReadUnderAWritersLock(t *testing.T) {
	for kind, lock := range lockers {
		for _, opened := range []bool{false, true} {
			f := newCovered(t, false)
			if opened {
				f.must(f.open(false))
			}
			writer, half := openFile(t, f.path, os.O_RDWR), bytes.Repeat([]byte("n"), len(f.content)/2)
			f.must(lock(writer, true))
			_, err := writer.Write(half)
			f.must(err)
			if f.open(false) == nil || f.read(t.Context()) == nil {
				t.Errorf("%s, opened %v: half of an update is served", kind, opened)
			}
			_, err = writer.Write(half)
			f.must(errors.Join(err, writer.Close()))
			f.must(f.open(false))
			got, err := f.Read(t.Context(), bytes.NewReader(f.content), 0, int64(len(f.content)))
			if err != nil || !bytes.Equal(got, bytes.Repeat(half, 2)) {
				t.Errorf("%s, opened %v: the finished update is not served: %v", kind, opened, err)
			}
		}
	}
}

// The writer keeps its mapping, and has written to it before the first listing.
func TestMappedWriteChangesTheIdentity(t *testing.T) {
	if testing.Short() || os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	mount := func(t *testing.T, fsType, options string) string {
		dir := t.TempDir()
		check(t, unix.Mount(fsType, dir, fsType, 0, options))
		t.Cleanup(func() { check(t, unix.Unmount(dir, unix.MNT_DETACH)) })
		return dir
	}
	disk := func(t *testing.T) string { return t.TempDir() }
	memory := func(t *testing.T) string { return mount(t, "tmpfs", "size=21m") }
	overlayOn := func(below func(*testing.T) string) func(*testing.T) string {
		return func(t *testing.T) string {
			dir := below(t)
			check(t, errors.Join(os.Mkdir(dir+"/upper", 0o755), os.Mkdir(dir+"/work", 0o755)))
			return mount(t, "overlay", "lowerdir="+t.TempDir()+",upperdir="+dir+"/upper,workdir="+dir+"/work")
		}
	}
	for name, c := range map[string]struct {
		dir      func(*testing.T) string
		inMemory bool
	}{
		"disk": {disk, false}, "overlay on a disk": {overlayOn(disk), false},
		"tmpfs": {memory, true}, "overlay on tmpfs": {overlayOn(memory), true},
	} {
		t.Run(name, func(t *testing.T) {
			dir := c.dir(t)
			check(t, os.WriteFile(dir+"/data", bytes.Repeat([]byte("x"), minAlone), 0o644))
			mapped, err := unix.Mmap(int(openFile(t, dir+"/data", os.O_RDWR).Fd()), 0, minAlone, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
			check(t, err)
			defer unix.Munmap(mapped)
			identities := func() (ofDir, ofFile string) {
				l, _, err := List(t.Context(), openDir(t, dir, nil))
				check(t, err)
				f, err := userfile.Open(t.Context(), dir+"/data", nil)
				check(t, err)
				defer f.Close()
				return l.Identity(0, 0), f.Identity()
			}
			mapped[0]++
			dirBefore, fileBefore := identities()
			mapped[0]++
			if dirAfter, fileAfter := identities(); dirAfter == dirBefore || fileAfter == fileBefore {
				t.Errorf("the write has left %s, or %s", dirAfter, fileAfter)
			}
			large, _, err := ListLarge(t.Context(), openDir(t, dir, nil))
			check(t, err)
			if isCovered := large.Find("data") != nil; isCovered == c.inMemory {
				t.Errorf("a cache's file is covered: %v", isCovered)
			}
		})
	}
}
