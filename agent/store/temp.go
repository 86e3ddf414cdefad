package store

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// A temp is a file being written under a temporary name. Its writer holds an exclusive flock on it, so other processes
// can tell whether the writer is still running.
type temp struct {
	s    *Store
	f    *os.File
	name string // empty once it has its final name
}

// newTemp makes a temporary file. discard must be called.
func (s *Store) newTemp() (*temp, error) { return s.newNamedTemp("") }

// warmTemp is the name prefix of a warm file that is being written. Writing lasts for a program's whole startup, so the
// file may be evicted before it is complete, and is then discarded.
const warmTemp = "warm-"

func (s *Store) newNamedTemp(prefix string) (*temp, error) {
	for range 100 {
		name := s.path(tmpDir, fmt.Sprintf("%s%d-%d", prefix, os.Getpid(), s.seq.Add(1)))
		f, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE|os.O_EXCL|unix.O_NOFOLLOW, 0o600)
		if errors.Is(err, fs.ErrExist) {
			continue // created by a dead process with the same PID, or in another PID namespace
		}
		if err != nil {
			return nil, err
		}
		// sweepTemp in another process may lock and remove the file before we lock it.
		var st unix.Stat_t
		if ifSupported(tryFlock(f, unix.LOCK_EX)) == nil && unix.Fstat(int(f.Fd()), &st) == nil && st.Nlink > 0 {
			return &temp{s: s, f: f, name: name}, nil
		}
		f.Close()
	}
	return nil, errors.New("cannot create a temporary file")
}

// rename gives the file its final name, replacing any existing file.
func (t *temp) rename(path string) error {
	if err := os.Rename(t.name, path); err != nil {
		return err
	}
	t.name = ""
	return nil
}

// link gives the file its final name, or returns fs.ErrExist if that name is taken.
func (t *temp) link(path string) error {
	err := hostpath.RenameNew(t.name, path)
	if err == nil {
		t.name = ""
	}
	return err
}

// discard closes the file and removes its temporary name.
func (t *temp) discard() {
	if t.name != "" {
		os.Remove(t.name)
	}
	t.f.Close()
}

// sweepTemp removes temporary files whose writers are gone.
func (s *Store) sweepTemp() (removed int) {
	names, err := os.ReadDir(s.path(tmpDir))
	if err != nil {
		return 0
	}
	for _, n := range names {
		if !isTempName(n.Name()) {
			continue
		}
		name := s.path(tmpDir, n.Name())
		f, err := os.OpenFile(name, os.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK, 0)
		if err != nil {
			continue
		}
		err = tryFlock(f, unix.LOCK_EX)
		if err == nil && stillAtPath(f) { // a Task's name is reused
			removed += s.removeOrphan(name)
		}
		f.Close()
	}
	return removed
}

// removeOrphan removes the temporary file of a killed process, and returns 1 if it did. Killed jobs routinely leave warm files, which
// were charged, and tasks, which were not. Only other files are a reason to count again.
func (s *Store) removeOrphan(path string) int {
	it, _ := statItem(path)
	if err := os.Remove(path); err != nil {
		return 0
	}
	switch name := filepath.Base(path); {
	case strings.HasPrefix(name, warmTemp):
		s.used().Add(-it.alloc)
	case !strings.HasPrefix(name, taskTemp):
		s.distrustCount()
	}
	return 1
}
