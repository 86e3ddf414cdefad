package agent_test

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/lazyfs"
)

// modelUsers have no account. Each one's group has the same number.
var modelUsers = []int{47110, 47111}

// asUser runs f with a user's file permissions.
func asUser(uid int, f func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // the thread exits with the goroutine
		if err := errors.Join(unix.Setgroups([]int{uid}), unix.Setfsgid(uid), unix.Setfsuid(uid)); err != nil {
			panic(err)
		}
		f()
	}()
	<-done
}

// A sourceFile is an inode, with every content that it has had.
type sourceFile struct{ versions [][]byte }

// A fileVersion is what a path leads to at some time. The zero value is no readable file.
type fileVersion struct {
	file *sourceFile
	n    int
}

func (v fileVersion) content() []byte { return v.file.versions[v.n] }

// A sourceTree is a real directory that changes at random. The kernel decides what its paths lead to, and who may read them.
type sourceTree struct {
	*world
	random  *rand.Rand
	root    string
	outside string // where some symbolic links lead
	files   map[uint64]*sourceFile
	noise   []byte // every content is a part of it

	restoresTimes bool // some writes keep the modification time
}

const treeDirs, filesPerDir = 4, 6

func newSourceTree(w *world, random *rand.Rand) *sourceTree {
	s := &sourceTree{
		world: w, random: random, root: w.dir + "/tree", outside: w.dir + "/blobs", files: map[uint64]*sourceFile{},
		noise: make([]byte, 2*lazyfs.MinBacking),
	}
	_, _ = rand.NewChaCha8([32]byte{}).Read(s.noise)
	w.must(errors.Join(os.Chmod(w.dir, 0o755), os.Mkdir(s.root, 0o755), os.Mkdir(s.outside, 0o755)))
	for range treeDirs * filesPerDir {
		w.must(s.replace(s.path(), s.size()))
	}
	w.must(s.replace(s.path(), lazyfs.MinBacking))
	return s
}

func pick[T any](random *rand.Rand, from ...T) T { return from[random.IntN(len(from))] }

func (s *sourceTree) dirPath() string { return fmt.Sprint(s.root, "/d", s.random.IntN(treeDirs)) }

func (s *sourceTree) path() string { return fmt.Sprint(s.dirPath(), "/f", s.random.IntN(filesPerDir)) }

func (s *sourceTree) size() int {
	if s.random.IntN(40) == 0 {
		return lazyfs.MinBacking
	}
	return s.random.IntN(pick(s.random, 1, 100, 20_000, 20_000, 300_000, 1_500_000))
}

func (s *sourceTree) content(size int) []byte {
	return s.noise[s.random.IntN(len(s.noise)-size):][:size]
}

// replace writes a new file and renames it to path.
func (s *sourceTree) replace(path string, size int) error {
	content, temporary := s.content(size), s.dir+"/new"
	var st unix.Stat_t
	s.must(errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(temporary, content, 0o644), unix.Stat(temporary, &st)))
	s.files[st.Ino] = &sourceFile{[][]byte{content}}
	return os.Rename(temporary, path)
}

// overwrite changes a file in place. With preserve it restores the modification time, as cp -p does.
func (s *sourceTree) overwrite(path string, preserve bool, change func(versions [][]byte, now []byte) []byte) error {
	was, err := os.Stat(path)
	if err != nil {
		return err
	}
	file := s.files[was.Sys().(*syscall.Stat_t).Ino]
	content := change(file.versions, file.versions[len(file.versions)-1])
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	s.must(err)
	_, err = f.Write(content)
	s.must(errors.Join(err, f.Truncate(int64(len(content))), f.Close()))
	file.versions = append(file.versions, content)
	if preserve && s.restoresTimes {
		return os.Chtimes(path, time.Time{}, was.ModTime())
	}
	return nil
}

// openUp is chmod -R a+rX.
func (s *sourceTree) openUp() error {
	open := func(path string, e fs.DirEntry, err error) error {
		if err != nil || e.Type() == fs.ModeSymlink {
			return err
		}
		return os.Chmod(path, 0o755)
	}
	return errors.Join(filepath.WalkDir(s.root, open), filepath.WalkDir(s.outside, open))
}

// change makes one random change, and describes it. One that is impossible, such as removing a missing file, has no effect.
func (s *sourceTree) change() string {
	path, other, dir, otherDir := s.path(), s.path(), s.dirPath(), s.dirPath()
	sameSize := func(_ [][]byte, now []byte) []byte { return s.content(len(now)) }
	earlier := func(versions [][]byte, _ []byte) []byte { return versions[max(0, len(versions)-2)] }
	oneByte := func(_ [][]byte, now []byte) []byte {
		now = slices.Clone(now)
		if len(now) > 0 {
			now[s.random.IntN(len(now))]++
		}
		return now
	}
	longer := func(_ [][]byte, now []byte) []byte { return slices.Concat(now, s.content(10)) }
	type change struct {
		name string
		do   func() error
	}
	create := change{"replace " + path, func() error { return s.replace(path, s.size()) }}
	openUp := change{"chmod -R a+rX", s.openUp}
	c := pick(s.random, create, create, create, openUp, openUp,
		change{"overwrite " + path, func() error { return s.overwrite(path, false, sameSize) }},
		change{"append to " + path, func() error { return s.overwrite(path, false, longer) }},
		change{"cp -p over " + path, func() error { return s.overwrite(path, true, sameSize) }},
		change{"cp -p, with one other byte, over " + path, func() error { return s.overwrite(path, true, oneByte) }},
		change{"cp -p its earlier version over " + path, func() error { return s.overwrite(path, true, earlier) }},
		change{"rm " + path, func() error { return os.Remove(path) }},
		change{"mv " + path + " " + other, func() error { return os.Rename(path, other) }},
		change{"exchange " + dir + " " + otherDir, func() error {
			return unix.Renameat2(unix.AT_FDCWD, dir, unix.AT_FDCWD, otherDir, unix.RENAME_EXCHANGE)
		}},
		change{"ln " + other + " " + path, func() error { return os.Link(other, path) }},
		change{"ln -s " + other + " " + path, func() error { return os.Symlink(pick(s.random, other, ".."+other[len(s.root):]), path) }},
		change{"link out of the tree from " + path, func() error {
			target := s.outside + "/" + filepath.Base(other)
			return errors.Join(s.replace(target, s.size()), os.Symlink(target, path))
		}},
		change{"chmod " + path, func() error { return os.Chmod(path, pick[fs.FileMode](s.random, 0o600, 0o640, 0o664, 0o444)) }},
		change{"chmod a directory", func() error {
			return os.Chmod(pick(s.random, dir, dir, s.outside), pick[fs.FileMode](s.random, 0o700, 0o750, 0o775, 0o555))
		}},
		change{"chown " + path + " or " + dir, func() error {
			return os.Chown(pick(s.random, path, dir), pick(s.random, modelUsers...), pick(s.random, modelUsers...))
		}},
		change{"touch -a " + path, func() error { return os.Chtimes(path, time.Now(), time.Time{}) }},
	)
	return fmt.Sprint(c.name, ": ", c.do())
}

// view returns the files that a user can read, by name, and whether the user is denied anything.
func (s *sourceTree) view(uid int) (files map[string]fileVersion, denied bool) {
	files = map[string]fileVersion{}
	asUser(uid, func() {
		for i := range treeDirs * filesPerDir {
			name := fmt.Sprint("d", i/filesPerDir, "/f", i%filesPerDir)
			fd, err := unix.Open(s.root+"/"+name, unix.O_RDONLY|unix.O_CLOEXEC, 0)
			denied = denied || err == unix.EACCES
			var st unix.Stat_t
			if err == nil && errors.Join(unix.Fstat(fd, &st), unix.Close(fd)) == nil {
				files[name] = fileVersion{s.files[st.Ino], len(s.files[st.Ino].versions) - 1}
			}
		}
	})
	return files, denied
}
