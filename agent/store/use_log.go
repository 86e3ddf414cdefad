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

// A useLog lists the cached files that a mount has opened: indexes, file system metadata, decompressed copies and plain blobs. A mount
// verifies these files only when it opens them. If a file is overwritten later, the mount may serve wrong data, even after the cache has
// been repaired. VerifyUseLog detects this case. The log is a file, so that it survives a restart of the agent or of the mount's server.
type useLog struct {
	path string // empty if nothing is logged

	mu     sync.Mutex
	logged map[fileUse]bool
}

// A fileUse is one entry of a useLog.
type fileUse struct {
	Kind Kind   `json:"kind"` // the name of the file's directory
	Key  string `json:"key"`
	fileIdentity
}

// A fileIdentity distinguishes a file from its replacement.
type fileIdentity struct {
	Inode uint64 `json:"inode"`
	// BirthTime is needed because file systems reuse inode numbers. It is zero if the file system does not report it.
	BirthTime int64 `json:"btime,omitempty"`
	Size      int64 `json:"size"`
	// ChangeTime is left zero for memory-mapped files, because every use updates their timestamps. Changes to these files are detected by
	// checksum instead.
	ChangeTime int64 `json:"ctime,omitempty"`
}

// isMapped reports whether mounts map files of this kind into memory.
func (k Kind) isMapped() bool { return k == KindZtoc || k == KindTable }

func useOf(f *os.File) (fileUse, error) {
	v, err := versionOf(f)
	use := fileUse{Kind: Kind(filepath.Base(filepath.Dir(f.Name()))), Key: filepath.Base(f.Name())}
	use.fileIdentity = fileIdentity{Inode: v.ino, BirthTime: birthTime(f), Size: v.size}
	if !use.Kind.isMapped() {
		use.ChangeTime = v.ctime
	}
	return use, err
}

func birthTime(f *os.File) int64 {
	var x unix.Statx_t
	err := unix.Statx(int(f.Fd()), "", unix.AT_EMPTY_PATH, unix.STATX_BTIME, &x)
	if err != nil || x.Mask&unix.STATX_BTIME == 0 {
		return 0
	}
	return x.Btime.Sec*1e9 + int64(x.Btime.Nsec)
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

// VerifyUseLog reads the log at path, in which another process has listed the files that it opened (see Options.UseLog). It returns nil if
// all listed files are still cached and intact. A deleted file is an error, because the process may still be reading the file, and its
// content can no longer be checked.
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
	f, err := os.OpenFile(s.currentPath(use), os.O_RDONLY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	current, err := useOf(f)
	switch {
	case err != nil:
		return err
	case current.fileIdentity != use.fileIdentity:
		return fmt.Errorf("%s was modified or replaced", f.Name())
	case use.Kind.isMapped():
		return s.verify(f, use.Kind)
	}
	return nil
}

// currentPath returns the path of a logged file, even if Rename has changed its key. If the file is gone, it returns the logged path.
func (s *Store) currentPath(use fileUse) string {
	dir := s.path(filesDir, string(use.Kind))
	hasInode := func(key string) bool {
		var st unix.Stat_t
		return unix.Lstat(filepath.Join(dir, key), &st) == nil && st.Ino == use.Inode
	}
	if !hasInode(use.Key) {
		entries, _ := os.ReadDir(dir)
		for _, e := range entries {
			if hasInode(e.Name()) {
				return filepath.Join(dir, e.Name())
			}
		}
	}
	return filepath.Join(dir, use.Key)
}
