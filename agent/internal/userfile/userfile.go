// Package userfile reads a file on a shared file system on behalf of a user.
//
// All system calls on the file are made by one goroutine, whose thread has the user's file permissions. So root
// squashing does not interfere, and callers can stop waiting for a file system that hangs. After every read the
// file's size and modification time are checked, so that a reader never mixes two versions.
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

// stallTimeout bounds one system call. It allows for the failover of a file server.
const stallTimeout = 5 * time.Minute

// A Version identifies the content of a file in terms that are the same on every node.
type Version struct {
	Size    int64
	ModTime int64 // Unix nanoseconds
}

func versionOf(info os.FileInfo) Version { return Version{info.Size(), info.ModTime().UnixNano()} }

// A File is an open file. It is safe for concurrent use.
type File struct {
	ctx    context.Context
	cancel context.CancelCauseFunc
	calls  chan func()

	file *os.File
	info os.FileInfo

	mu  sync.Mutex
	buf []byte // a read that was abandoned must not write to the caller's memory
}

// Open opens an absolute path as user, or as the process if user is nil. The file is closed when ctx is done.
func Open(ctx context.Context, path string, user *User) (*File, error) {
	f := &File{calls: make(chan func())}
	f.ctx, f.cancel = context.WithCancelCause(ctx)
	go f.serve()
	err := f.call(func() (err error) {
		if user != nil && int(user.UID) != os.Geteuid() {
			if err := user.impersonate(f.ctx); err != nil {
				return err
			}
		}
		if f.file, err = openRegular(path); err != nil {
			return err
		}
		if f.info, err = f.file.Stat(); err == nil && !f.info.Mode().IsRegular() {
			return ErrNotRegular
		}
		return err
	})
	if err != nil {
		f.Close()
		return nil, err
	}
	f.awaitClockTick()
	return f, nil
}

func (f *File) serve() {
	for {
		select {
		case call := <-f.calls:
			call()
		case <-f.ctx.Done():
			_ = f.file.Close() // harmless if nil
			return
		}
	}
}

// call runs fn on the file's goroutine.
func (f *File) call(fn func() error) error {
	stalled := time.AfterFunc(stallTimeout, func() {
		f.cancel(fmt.Errorf("no response from the file system for %v: %w", stallTimeout, os.ErrDeadlineExceeded))
	})
	defer stalled.Stop()
	done := make(chan error, 1)
	select {
	case f.calls <- func() { done <- fn() }:
		select {
		case err := <-done:
			return err
		case <-f.ctx.Done():
		}
	case <-f.ctx.Done():
	}
	return context.Cause(f.ctx)
}

// awaitClockTick waits until a further write to a new file would change its timestamps. Lustre keeps whole seconds.
func (f *File) awaitClockTick() {
	changed, tick := time.Unix(f.info.Sys().(*syscall.Stat_t).Ctim.Unix()), 20*time.Millisecond
	if changed.Nanosecond() == 0 {
		tick += time.Second
	}
	if age := time.Since(changed); age.Abs() < tick {
		time.Sleep(tick - age)
	}
}

// Version returns the version that was opened.
func (f *File) Version() Version { return versionOf(f.info) }

// Identity returns a cache key for this node. It includes the inode's change time, which users cannot set.
func (f *File) Identity() string {
	st := f.info.Sys().(*syscall.Stat_t)
	return fmt.Sprintf("%q %d %d %v", f.file.Name(), st.Ino, st.Ctim.Nano(), f.Version())
}

// ReadAt implements io.ReaderAt. It returns ErrChanged if the file was modified since it was opened.
func (f *File) ReadAt(p []byte, off int64) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.buf) < len(p) {
		f.buf = make([]byte, len(p))
	}
	buf := f.buf[:len(p)]
	var n int
	var readErr error
	err := f.call(func() error {
		n, readErr = f.file.ReadAt(buf, off)
		info, err := f.file.Stat()
		if err == nil && versionOf(info) != f.Version() || errors.Is(errors.Join(err, readErr), syscall.ESTALE) {
			return ErrChanged
		}
		return err
	})
	if err != nil {
		return 0, err
	}
	return copy(p, buf[:n]), readErr
}

// Close releases the file without waiting for the file system.
func (f *File) Close() error {
	f.cancel(os.ErrClosed)
	return nil
}
