package apptainer

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	heartbeat = 2 * time.Second
	// stallTimeout is how long a lock is respected without a heartbeat: its job is suspended, or its node has crashed.
	stallTimeout = 30 * time.Second
	// abandonedAfter is the age at which the unfinished files of any conversion are deleted.
	abandonedAfter = 10 * time.Minute
	maxPoll        = 500 * time.Millisecond
)

var (
	// ErrLocked means that another task is writing the entry.
	ErrLocked = errors.New("another task is converting the image")
	// ErrFinished means that another task has written the entry, or has tried to and failed.
	ErrFinished = errors.New("another task has tried to convert the image")
)

// A Lock makes the tasks that want the same entry convert it once. It only saves work: an entry appears by renaming, so
// nothing breaks where the file system has no locks, or only local ones.
type Lock struct {
	Dir string // for unfinished files, on the cache's file system

	entry Entry
	file  *os.File
	stop  func()
}

// TryLock returns ErrLocked instead of waiting.
func (e Entry) TryLock() (*Lock, error) {
	return e.lock(func(f *os.File) error {
		if isLocked(f) {
			return ErrLocked
		}
		return nil
	})
}

// Lock waits until the holder finishes, dies or stalls.
func (e Entry) Lock() (*Lock, error) { return e.lock(await) }

func (e Entry) lock(acquire func(*os.File) error) (*Lock, error) {
	f, err := os.OpenFile(e.workPath("lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	if err := acquire(f); err != nil {
		_ = f.Close()
		return nil, err
	}
	l := &Lock{entry: e, file: f, stop: func() {}}
	if !l.isCurrent() || e.Find() != "" {
		l.Finish()
		return nil, ErrFinished
	}
	if l.Dir, err = e.makeWorkDir(); err != nil {
		l.Finish()
		return nil, err
	}
	done := make(chan struct{})
	l.stop = sync.OnceFunc(func() { close(done) })
	go l.beat(done)
	return l, nil
}

// isLocked tries to lock f, and reports whether someone else has. Unlike flock, fcntl reaches other nodes on GPFS too.
func isLocked(f *os.File) bool {
	err := unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: unix.F_WRLCK})
	return err == unix.EAGAIN || err == unix.EACCES
}

// await measures the heartbeat by its own clock, because those of the nodes may differ.
func await(f *os.File) error {
	var lastBeat time.Time
	seen := time.Now()
	for pause := maxPoll / 32; isLocked(f) && time.Since(seen) < stallTimeout; pause = min(2*pause, maxPoll) {
		info, err := freshStat(f.Name())
		if err != nil {
			return ErrFinished
		}
		if !info.ModTime().Equal(lastBeat) {
			lastBeat, seen = info.ModTime(), time.Now()
		}
		time.Sleep(pause)
	}
	return nil
}

func (l *Lock) beat(done <-chan struct{}) {
	for {
		_ = unix.Utimes(l.file.Name(), nil)
		_ = unix.Utimes(l.Dir, nil)
		select {
		case <-done:
			return
		case <-time.After(heartbeat):
		}
	}
}

// isCurrent reports whether the lock file has not been removed.
func (l *Lock) isCurrent() bool {
	mine, _ := l.file.Stat()
	current, _ := freshStat(l.file.Name())
	return os.SameFile(mine, current)
}

// makeWorkDir also deletes what killed conversions have left. That is common, because a job's end kills one.
func (e Entry) makeWorkDir() (string, error) {
	prefix := filepath.Base(e.workPath("work"))
	dir, err := os.MkdirTemp(e.Cache.workDir(), prefix)
	if err != nil {
		return "", err
	}
	created, err := os.Stat(dir)
	if err != nil {
		return "", err
	}
	e.Cache.removeWork(func(other fs.FileInfo) bool {
		age := created.ModTime().Sub(other.ModTime())
		return other.IsDir() && (age > abandonedAfter || age > stallTimeout && strings.HasPrefix(other.Name(), prefix))
	})
	return dir, nil
}

func (c Cache) removeWork(match func(fs.FileInfo) bool) {
	all, _ := os.ReadDir(c.workDir())
	for _, entry := range all {
		if info, err := entry.Info(); err == nil && match(info) {
			_ = os.RemoveAll(filepath.Join(c.workDir(), entry.Name()))
		}
	}
}

// Commit moves a finished SIF from Dir into the cache. One that is there already stays, because other nodes may be
// running it.
func (l *Lock) Commit(sif string) error {
	if l.entry.Find() == "" {
		if err := os.Rename(sif, l.entry.Path()); err != nil {
			return err
		}
	}
	prefix := filepath.Base(l.entry.workPath(""))
	l.entry.Cache.removeWork(func(info fs.FileInfo) bool { return strings.HasPrefix(info.Name(), prefix) })
	return nil
}

// Release lets a waiting task take over. It does nothing after Finish.
func (l *Lock) Release() {
	l.stop()
	_ = os.RemoveAll(l.Dir)
	_ = l.file.Close()
}

// Finish gives the waiting tasks ErrFinished, so that they do not repeat a failure one after another.
func (l *Lock) Finish() {
	if l.isCurrent() {
		_ = os.Remove(l.file.Name())
	}
	l.Release()
}
