// Package userfile reads a file or a directory tree on a shared file system on behalf of a user.
//
// All system calls are made by worker goroutines whose threads have the user's file permissions. So root
// squashing does not interfere, and callers can stop waiting for a file system that hangs.
//
// A reader never mixes two versions of a file. After every read, the file's attributes are fetched from its server:
//
//  1. Another size, modification time or inode is a change, also if that inode has the same number.
//  2. Another change time alone may stem from chmod, or from a write after which the modification time was restored.
//     The file is then compared with all that has been read of it, here and by others (compare.go). A read is made
//     before the comparison that confirms it, so further changes of the change time do not invalidate that. This
//     assumes that no range is overwritten and restored, with its modification time, within one comparison.
//
// Renaming, replacing or removing an open file does not change it (see also detached.go).
package userfile

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Errors besides those of the file system.
var (
	ErrChanged    = errors.New("the file changed while it was in use")
	ErrNotRegular = errors.New("not a regular file")
	// ErrDirectory is also ErrNotRegular.
	ErrDirectory = fmt.Errorf("%w: it is a directory", ErrNotRegular)
)

// A File reads one version of a file. It is safe for concurrent use.
type File struct {
	workers *workers
	source  source
	want    Stat
	guard   guard
	reread  atomic.Int64 // bytes that comparisons have read since a read last needed none

	mayDetach bool                 // the file stays open, on a file system whose server may identify files by their paths
	header    atomic.Pointer[read] // set once the file is detached
}

// A source gives workers a descriptor of a file.
type source interface {
	open() (_ *os.File, release func(), _ error)
	path() string
}

type openFile struct{ *os.File }

func (f openFile) open() (*os.File, func(), error) { return f.File, func() {}, nil }

func (f openFile) path() string { return f.Name() }

func newFile(w *workers, s source, want Stat) *File {
	return &File{workers: w, source: s, want: want, guard: guard{valid: want.stamp(), compared: want.stamp()}}
}

// Open opens an absolute path as user, or as the process if user is nil. The file stays open until Close; ctx only
// bounds the wait for it.
func Open(ctx context.Context, path string, user *User) (*File, error) {
	w := newWorkers(ctx, user)
	var f *File
	err := w.call(ctx, func() error {
		file, err := openRegular(path)
		if err != nil {
			return err
		}
		context.AfterFunc(w.ctx, func() { _ = file.Close() })
		st, err := w.stat(file)
		if err != nil {
			return err
		}
		if st.Type() != syscall.S_IFREG {
			return ErrNotRegular
		}
		w.volumeOf(file, st.Device).exposeMappedWrites(file)
		f = newFile(w, openFile{file}, st.Stat)
		f.mayDetach = hasLocalInodeNumbers(file)
		return nil
	})
	if err != nil {
		w.stop()
		return nil, err
	}
	f.Inode().AwaitClockTick()
	return f, nil
}

// Path returns the file's real path.
func (f *File) Path() string { return f.source.path() }

// Version returns the version that was opened.
func (f *File) Version() Version { return f.want.Version }

// Inode returns the inode as it was opened.
func (f *File) Inode() Inode { return f.want.Inode }

// Mount returns the mount that the file was opened on.
func (f *File) Mount() Mount { return f.want.Mount }

// Identity describes the opened version by its real path, inode, size and times.
func (f *File) Identity() string { return f.want.Identity(f.Path()) }

// Read is io.ReaderAt's ReadAt with a context. It returns ErrChanged rather than bytes of another version.
func (f *File) Read(ctx context.Context, p []byte, off int64) (int, error) {
	before, err := f.guard.current()
	if err != nil {
		return 0, err
	}
	n, after, err := f.readAt(ctx, p, off)
	if err != nil {
		return 0, err
	}
	r := newRead(p[:n], off)
	if f.guard.record(before, after, r) {
		f.reread.Store(0)
	} else if err := f.confirm(ctx, r); err != nil {
		return 0, err
	}
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

// Close releases a file from Open without waiting for the file system.
func (f *File) Close() error {
	f.workers.stop()
	return nil
}

var buffers = sync.Pool{New: func() any { return new([]byte) }}

// readAt reads up to the end of the file, and returns the stamp that it has afterwards.
func (f *File) readAt(ctx context.Context, p []byte, off int64) (int, stamp, error) {
	buf := buffers.Get().(*[]byte) // a read that was abandoned must not write to the caller's memory
	if len(*buf) < len(p) {
		*buf = make([]byte, len(p))
	}
	var n int
	var after stamp
	err := f.workers.call(ctx, func() error {
		file, release, err := f.source.open()
		if err != nil {
			return err
		}
		defer release()
		n, after, err = f.readChecked(file, (*buf)[:len(p)], off)
		return err
	})
	if errors.Is(err, syscall.ESTALE) {
		err = ErrChanged
	}
	if err != nil {
		return 0, stamp{}, err
	}
	defer buffers.Put(buf)
	return copy(p, (*buf)[:n]), after, nil
}

// readChecked is the part of readAt that a worker runs.
func (f *File) readChecked(file *os.File, p []byte, off int64) (int, stamp, error) {
	if f.header.Load() != nil {
		n, err := f.readDetached(file, p, off)
		return n, f.want.stamp(), err
	}
	n, readErr := file.ReadAt(p, off)
	after, err := f.check(file)
	if err == errDetached {
		if err := f.detach(file); err != nil {
			return 0, stamp{}, err
		}
		return f.readChecked(file, p, off)
	}
	if err != nil || readErr == io.EOF {
		return n, after, err
	}
	return n, after, readErr
}

// check returns the stamp of file, or ErrChanged if its attributes show that it is not the wanted version.
func (f *File) check(file *os.File) (stamp, error) {
	now, err := f.workers.stat(file)
	if f.isDetached(now, err) {
		return stamp{}, errDetached
	}
	if err != nil {
		return stamp{}, err
	}
	if now.Type() != syscall.S_IFREG || isOtherInode(file, now, f.want) {
		return stamp{}, ErrChanged
	}
	if now.Version != f.want.Version {
		return stamp{}, f.guard.reject()
	}
	return now.stamp(), nil
}

// isOtherInode reports whether an open file is not the inode that was described as was. Local file systems reuse a number at
// once, and two releases of a file system image have the same numbers.
func isOtherInode(file *os.File, now Entry, was Stat) bool {
	switch {
	case now.Mount.Image && was.Mount.ID != "" && now.Mount.ID != was.Mount.ID:
		return true
	case now.Inode == was.Inode || hasLocalInodeNumbers(file):
		return false
	case now.Number != was.Number:
		return true
	case was.ChangeTime%int64(time.Second) == 0 || fileSystemIs(file, unix.OVERLAYFS_SUPER_MAGIC):
		return false // such times may come from different clocks, and chmod makes an overlay copy the file
	}
	return now.born > was.ChangeTime || now.ChangeTime < was.ChangeTime
}
