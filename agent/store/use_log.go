package store

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"

	"golang.org/x/sys/unix"
)

// A useLog lists the cached files that a mount verifies only once, when it opens them: indexes, file system metadata, decompressed
// copies and plain blobs. If one of them is overwritten later, the mount may serve wrong data, even after the cache has been repaired.
// The log is a file, so that it survives a restart of the agent or of the mount's server.
type useLog struct {
	path string // empty if nothing is logged

	mu     sync.Mutex
	logged map[fileUse]bool
}

// A fileUse is one entry of a useLog.
type fileUse struct {
	Kind  Kind   `json:"kind"` // the name of the file's directory
	Key   string `json:"key"`
	Inode uint64 `json:"inode"`
	Size  int64  `json:"size"`
	// ChangeTime is zero for a memory-mapped file, because every use updates such a file's timestamps. Its checksum is verified instead.
	ChangeTime int64 `json:"ctime,omitempty"`
}

// isMapped reports whether mounts map files of this kind into memory.
func (k Kind) isMapped() bool { return k == KindZtoc || k == KindTable }

func useOf(f *os.File) (fileUse, error) {
	v, err := versionOf(f)
	use := fileUse{Kind: Kind(filepath.Base(filepath.Dir(f.Name()))), Key: filepath.Base(f.Name()), Inode: v.ino, Size: v.size}
	if !use.Kind.isMapped() {
		use.ChangeTime = v.ctime
	}
	return use, err
}

// add logs f. If that fails, add removes the log, so that an incomplete log never passes VerifyUseLog.
func (l *useLog) add(f *os.File) {
	if l.path != "" && l.write(f) != nil {
		_ = os.Remove(l.path)
	}
}

func (l *useLog) write(f *os.File) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	use, err := useOf(f)
	if err != nil || l.logged[use] {
		return err
	}
	l.logged[use] = true
	out, err := os.OpenFile(l.path, os.O_WRONLY|os.O_APPEND|unix.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	return errors.Join(json.NewEncoder(out).Encode(use), out.Close())
}

// VerifyUseLog returns nil if all files that are listed in another process's Options.UseLog are still cached and intact. A deleted
// file is an error, because it may have been damaged before it was deleted.
func (s *Store) VerifyUseLog(path string) error {
	log, err := os.Open(path)
	if err != nil {
		return err
	}
	defer log.Close()
	entries := json.NewDecoder(log)
	for {
		var use fileUse
		err := entries.Decode(&use)
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return fmt.Errorf("%s: %w", path, err)
		}
		if err := s.verifyUse(use); err != nil {
			return err
		}
	}
}

func (s *Store) verifyUse(use fileUse) error {
	f, err := os.OpenFile(s.path(filesDir, string(use.Kind), use.Key), os.O_RDONLY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	current, err := useOf(f)
	switch {
	case err != nil:
		return err
	case current != use:
		return fmt.Errorf("%s was modified or replaced", f.Name())
	case use.Kind.isMapped():
		return s.verify(f, use.Kind)
	}
	return nil
}
