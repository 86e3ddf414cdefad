package userfile

import (
	"context"
	"os"
	"slices"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/ztoc"
)

// File returns a file that ReadDir or Follow described as want, on any node. It is opened for each read, by the first of
// its paths that still leads to it. With keep, it stays open until the directory is closed. Do not close it.
func (d *Dir) File(paths []string, want Stat, keep bool) *File {
	return newFile(d.workers, &listedFile{dir: d, paths: paths, number: want.Number, keep: keep}, want)
}

type listedFile struct {
	dir    *Dir
	paths  []string
	number uint64 // of its inode
	keep   bool
	kept   atomic.Pointer[os.File]
}

func (l *listedFile) path() string { return l.dir.Abs(l.paths[0]) }

func (l *listedFile) open() (*os.File, func(), error) {
	if f := l.kept.Load(); f != nil {
		return f, func() {}, nil
	}
	f, err := l.find()
	if err != nil {
		return nil, nil, err
	}
	// The kernel's read-ahead would run into the ranges that other nodes read.
	_ = control(f, func(fd int) { _ = unix.Fadvise(fd, 0, 0, unix.FADV_RANDOM) })
	if !l.keep || !l.kept.CompareAndSwap(nil, f) {
		return f, func() { _ = f.Close() }, nil
	}
	l.dir.closeLater(f)
	return f, func() {}, nil
}

// find opens the path that has the file's inode or, failing that, the first.
func (l *listedFile) find() (*os.File, error) {
	first, firstErr := openReal(l.dir.root, l.paths[0], readFlags)
	if len(l.paths) == 1 || firstErr == nil && l.is(first) {
		return first, firstErr
	}
	for _, path := range l.paths[1:] {
		f, err := openReal(l.dir.root, path, readFlags)
		if err != nil {
			continue
		}
		if l.is(f) {
			_ = first.Close() // it may be nil
			return f, nil
		}
		_ = f.Close()
	}
	return first, firstErr
}

func (l *listedFile) is(f *os.File) bool {
	e, err := l.dir.workers.stat(f)
	return err == nil && e.Number == l.number
}

// CheckHoles returns ErrChanged unless the file still has the given holes.
func (f *File) CheckHoles(ctx context.Context, holes []ztoc.Range) error {
	if len(holes) == 0 {
		return nil
	}
	return f.workers.call(ctx, func() error {
		file, release, err := f.source.open()
		if err != nil {
			return err
		}
		defer release()
		e, err := f.workers.stat(file)
		if err == nil && !slices.Equal(holesOf(file, e), holes) {
			return ErrChanged
		}
		return err
	})
}
