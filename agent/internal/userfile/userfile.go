// Package userfile reads a file on a shared file system on behalf of a user.
//
// All system calls on the file are made by worker goroutines whose threads have the user's file permissions. So root
// squashing does not interfere, and callers can stop waiting for a file system that hangs. After every read the file's
// size and times are checked, so that a reader never mixes two versions. Renaming, replacing or removing an open file
// does not change it.
package userfile

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"syscall"
	"time"
)

// Errors besides those of the file system.
var (
	ErrChanged    = errors.New("the file changed while it was in use")
	ErrNotRegular = errors.New("not a regular file")
)

const (
	// stallTimeout bounds one system call. It allows for the failover of a file server.
	stallTimeout = 5 * time.Minute
	// maxWorkers bounds the concurrent system calls on one file.
	maxWorkers = 16
)

// A Version describes the content of a file in terms that its copies can share.
type Version struct {
	Size    int64
	ModTime int64 // Unix nanoseconds
}

func versionOf(info os.FileInfo) Version { return Version{info.Size(), info.ModTime().UnixNano()} }

// An Inode is what users cannot set. It leaves out the device, whose number differs between the nodes that share a file
// system.
type Inode struct {
	Number     uint64
	ChangeTime int64 // Unix nanoseconds
}

func inodeOf(info os.FileInfo) Inode {
	st := info.Sys().(*syscall.Stat_t)
	return Inode{st.Ino, st.Ctim.Nano()}
}

// A File is an open file. It is safe for concurrent use.
type File struct {
	ctx     context.Context
	cancel  context.CancelCauseFunc
	become  func() error // gives a worker the user's permissions
	calls   chan func()
	workers chan struct{} // has an element for each

	file *os.File
	info os.FileInfo // when it was opened

	mu      sync.Mutex  // held during a check, so that each sees a later state than the one before
	checked os.FileInfo // the latest state that was found to have the same content
}

// Open opens an absolute path as user, or as the process if user is nil. The file stays open until Close; ctx only
// bounds the wait for it.
func Open(ctx context.Context, path string, user *User) (*File, error) {
	f := &File{become: func() error { return nil }, calls: make(chan func()), workers: make(chan struct{}, maxWorkers)}
	f.ctx, f.cancel = context.WithCancelCause(context.Background())
	if user != nil && int(user.UID) != os.Geteuid() {
		groups := user.groups(ctx)
		f.become = func() error { return user.impersonate(groups) }
	}
	err := f.call(ctx, func() (err error) {
		if f.file, err = openRegular(path); err != nil {
			return err
		}
		context.AfterFunc(f.ctx, func() { _ = f.file.Close() })
		if f.info, err = f.file.Stat(); err == nil && !f.info.Mode().IsRegular() {
			return ErrNotRegular
		}
		return err
	})
	if err != nil {
		f.Close()
		return nil, err
	}
	f.checked = f.info
	f.awaitClockTick()
	return f, nil
}

// work runs calls until the file is closed.
func (f *File) work(first func()) {
	if err := f.become(); err != nil {
		f.cancel(err)
		return
	}
	for call := first; ; {
		call()
		select {
		case call = <-f.calls:
		case <-f.ctx.Done():
			return
		}
	}
}

// call runs fn on an idle worker or a new one.
func (f *File) call(ctx context.Context, fn func() error) error {
	stalled := time.NewTimer(stallTimeout)
	defer stalled.Stop()
	done := make(chan error, 1)
	job := func() { done <- fn() }
	calls, workers := f.calls, f.workers
	select {
	case calls <- job:
		calls, workers = nil, nil
	default:
	}
	for {
		select {
		case calls <- job:
		case workers <- struct{}{}:
			go f.work(job)
		case err := <-done:
			return err
		case <-stalled.C:
			return fmt.Errorf("no response from the file system for %v: %w", stallTimeout, os.ErrDeadlineExceeded)
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-f.ctx.Done():
			return context.Cause(f.ctx)
		}
		calls, workers = nil, nil
	}
}

// awaitClockTick waits until a further write to a new file would change its timestamps. Lustre keeps whole seconds.
func (f *File) awaitClockTick() {
	changed, tick := time.Unix(0, f.Inode().ChangeTime), 20*time.Millisecond
	if changed.Nanosecond() == 0 {
		tick += time.Second
	}
	if age := time.Since(changed); age.Abs() < tick {
		time.Sleep(tick - age)
	}
}

// Version returns the version that was opened.
func (f *File) Version() Version { return versionOf(f.info) }

// Inode returns the inode as it was opened.
func (f *File) Inode() Inode { return inodeOf(f.info) }

// Identity describes the opened version by its real path, inode, size and times.
func (f *File) Identity() string {
	return fmt.Sprintf("%q %d %d %v", f.file.Name(), f.Inode().Number, f.Inode().ChangeTime, f.Version())
}

var buffers = sync.Pool{New: func() any { return new([]byte) }}

// Read is io.ReaderAt's ReadAt with a context. It returns ErrChanged if the file was modified since it was opened.
func (f *File) Read(ctx context.Context, p []byte, off int64) (int, error) {
	buf := buffers.Get().(*[]byte) // a read that was abandoned must not write to the caller's memory
	if len(*buf) < len(p) {
		*buf = make([]byte, len(p))
	}
	var n int
	var readErr error
	err := f.call(ctx, func() error {
		n, readErr = f.file.ReadAt((*buf)[:len(p)], off)
		err := f.checkUnchanged()
		if errors.Is(errors.Join(err, readErr), syscall.ESTALE) {
			return ErrChanged
		}
		return err
	})
	if err != nil {
		return 0, err
	}
	defer buffers.Put(buf)
	return copy(p, (*buf)[:n]), readErr
}

func (f *File) checkUnchanged() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.checked == nil {
		return ErrChanged
	}
	now, err := f.file.Stat()
	if err != nil {
		return err
	}
	if versionOf(now) != f.Version() || inodeOf(now) != inodeOf(f.checked) && !f.explains(now) {
		f.checked = nil // also if the modification time is restored later
		return ErrChanged
	}
	f.checked = now
	return nil
}

// explains reports whether something other than a write accounts for a new change time: another mode, owner, link count
// or name. Otherwise the file was overwritten and its modification time restored, as by "cp -p".
func (f *File) explains(now os.FileInfo) bool {
	was, is := f.checked.Sys().(*syscall.Stat_t), now.Sys().(*syscall.Stat_t)
	if is.Mode != was.Mode || is.Uid != was.Uid || is.Gid != was.Gid || is.Nlink != was.Nlink {
		return true
	}
	named, err := os.Lstat(f.file.Name())
	return err != nil || !os.SameFile(named, now)
}

// Close releases the file without waiting for the file system.
func (f *File) Close() error {
	f.cancel(os.ErrClosed)
	return nil
}
