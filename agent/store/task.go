package store

import (
	"context"
	"encoding/binary"
	"errors"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// taskTemp is the name prefix of a Task's file.
const taskTemp = "lock-"

// A Task is an advisory lock on work whose result all users of the store share, such as a layer's index. It is a locked
// file in tmp/ that contains the holder's progress and the time of its last report. The zero Task holds no lock, and its methods do nothing.
type Task struct {
	f    *os.File
	path string
}

// BeginTask waits while another user of the store does the named work, and calls the follow function with that user's progress. It stops
// waiting when that user has not called Advance for five seconds, or ctx ends. The caller then looks for the result, does the work if
// there is none, and calls End in any case.
//
// If the lock holder is killed, one waiter takes over. If the holder's work fails, all waiters continue at once instead of failing one
// after another.
func (s *Store) BeginTask(ctx context.Context, name string, follow func(progress int64)) Task {
	var last [16]byte
	changed := time.Now()
	return s.lockTask(ctx, name, func(f *os.File) bool {
		var report [16]byte
		// Ignore a short read. The file is empty until the first Advance, and releases up to 0.2.0 write the progress without a timestamp.
		_, _ = f.ReadAt(report[:], 0)
		if report != last {
			last, changed = report, time.Now()
			follow(int64(binary.LittleEndian.Uint64(report[:])))
		}
		return time.Since(changed) < lockWait
	})
}

// Lock is BeginTask for work that reports no progress, so only ctx bounds the wait. unlock must be called in any case.
func (s *Store) Lock(ctx context.Context, name string) (unlock func()) {
	return s.lockTask(ctx, name, func(*os.File) bool { return true }).End
}

func (s *Store) lockTask(ctx context.Context, name string, keepWaiting func(*os.File) bool) Task {
	path := s.path(tmpDir, taskTemp+Key(name))
	if f, err := s.createLocked(path); err == nil {
		return Task{f, path}
	}
	f, err := os.OpenFile(path, os.O_RDWR|unix.O_NOFOLLOW, 0)
	if err != nil {
		return Task{}
	}
	err = tryFlock(f, unix.LOCK_EX)
	for errors.Is(err, errBusy) && ctx.Err() == nil && keepWaiting(f) {
		time.Sleep(20 * time.Millisecond)
		err = tryFlock(f, unix.LOCK_EX)
	}
	if errors.Is(err, errBusy) || !stillAtPath(f) {
		f.Close()
		return Task{}
	}
	return Task{f, path}
}

// createLocked creates a file that is locked before it has its name, so that sweepTemp never takes it for an abandoned one.
func (s *Store) createLocked(path string) (*os.File, error) {
	t, err := s.newTemp()
	if err != nil {
		return nil, err
	}
	if err := t.link(path); err != nil {
		t.discard()
		return nil, err
	}
	return t.f, nil
}

// Advance publishes the holder's progress, in any unit. Repeating a value shows that the holder is still working.
func (t Task) Advance(progress int64) {
	if t.f != nil {
		report := binary.LittleEndian.AppendUint64(nil, uint64(progress))
		// Ignore the error: at worst, the waiting processes time out and do the work themselves.
		_, _ = t.f.WriteAt(binary.LittleEndian.AppendUint64(report, uint64(time.Now().UnixNano())), 0)
	}
}

// End releases the lock.
func (t Task) End() {
	if t.f != nil {
		os.Remove(t.path)
		t.f.Close()
	}
}
