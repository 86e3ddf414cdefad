package store

import (
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// lockWait bounds every wait for another process: one that is stopped while it holds a lock must not hang the
// others.
const lockWait = 5 * time.Second

var (
	errBusy    = errors.New("locked by another process")
	errNoLocks = errors.New("the file system has no flock; choose a directory on a local disk (--store-dir DIR)")
)

// ifSupported returns err, or nil if err is errNoLocks. Use it for locks that only mark a file as in use. A private store without lock
// support does not need those, because it treats every file as in use.
func ifSupported(err error) error {
	if err == errNoLocks {
		return nil
	}
	return err
}

// tryFlock takes a flock without waiting. flocks belong to the open file, not to the process: two opens
// in one process exclude each other too, and kill -9 releases them.
func tryFlock(f *os.File, how int) error {
	for {
		err := unix.Flock(int(f.Fd()), how|unix.LOCK_NB)
		if err == unix.EINTR {
			continue
		}
		if err == unix.EWOULDBLOCK {
			return errBusy
		}
		if hostpath.IsUnsupported(err) {
			return errNoLocks
		}
		return err
	}
}

// waitFlock takes a flock, waiting at most lockWait.
func waitFlock(f *os.File, how int) error { return waitFlockFor(f, how, lockWait) }

func waitFlockFor(f *os.File, how int, timeout time.Duration) error {
	end := time.Now().Add(timeout)
	pause := 100 * time.Microsecond
	for {
		err := tryFlock(f, how)
		if err != errBusy || time.Now().After(end) {
			return err
		}
		time.Sleep(pause)
		pause = min(2*pause, 10*time.Millisecond)
	}
}

// A dirLock is the store's lock. It excludes both other goroutines and other processes.
type dirLock struct {
	mu sync.Mutex
	f  atomic.Pointer[os.File] // changed with mu held

	private bool // see Options.Private
}

// open opens the lock's file, in place of an earlier one.
func (l *dirLock) open(name string) error {
	f, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE|unix.O_NOFOLLOW, 0o600)
	if err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if old := l.f.Swap(f); old != nil {
		old.Close()
	}
	return nil
}

// current reports whether the lock file has been neither deleted nor replaced.
func (l *dirLock) current() bool { return stillAtPath(l.f.Load()) }

// flock takes the file lock that excludes other processes. The take parameter is tryFlock or waitFlock.
func (l *dirLock) flock(take func(*os.File, int) error) error {
	err := take(l.f.Load(), unix.LOCK_EX)
	if l.private {
		return ifSupported(err)
	}
	return err
}

// try takes the lock if nobody has it.
func (l *dirLock) try() bool {
	if !l.mu.TryLock() {
		return false
	}
	if l.flock(tryFlock) != nil {
		l.mu.Unlock()
		return false
	}
	return true
}

// lock takes the lock, waiting at most lockWait for another process.
func (l *dirLock) lock() error {
	l.mu.Lock()
	err := l.flock(waitFlock)
	if err != nil {
		l.mu.Unlock()
		return fmt.Errorf("%s: %w", l.f.Load().Name(), err)
	}
	return nil
}

func (l *dirLock) unlock() {
	unix.Flock(int(l.f.Load().Fd()), unix.LOCK_UN) // cannot fail on a lock we hold
	l.mu.Unlock()
}

func (l *dirLock) close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if f := l.f.Load(); f != nil {
		f.Close()
	}
}
