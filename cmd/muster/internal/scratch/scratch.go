// Package scratch makes temporary directories that the next process removes if their creator was killed.
package scratch

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// A Dir is a temporary directory. Its creator keeps it locked, so that later processes can recognize directories
// left by killed ones. The name includes the creator's process ID for shared file systems, where a lock may not reach
// another mount, or another node with the same name.
type Dir struct{ *os.File }

// abandonedAge is when a Dir counts as abandoned even though its creator cannot be checked, as after a reboot.
const abandonedAge = 24 * time.Hour

// New creates a Dir in parent, or else in the default directory for temporary files. It first removes those that
// this user has abandoned there. Their names have the node's, because locks on directories do not reach other nodes.
func New(parent, prefix string) (Dir, error) {
	parent = cmp.Or(parent, os.TempDir())
	for _, dir := range List(parent, prefix) {
		RemoveIfAbandoned(dir)
	}
	path, err := os.MkdirTemp(parent, fmt.Sprintf("%s%s%d-", ownPrefix(prefix), pidNamespace(), os.Getpid()))
	if err != nil {
		return Dir{}, err
	}
	dir, err := os.Open(path)
	if err != nil {
		_ = os.Remove(path)
		return Dir{}, err
	}
	_ = unix.Flock(int(dir.Fd()), unix.LOCK_EX) // where that fails, nobody else gets the lock either
	return Dir{dir}, nil
}

func ownPrefix(prefix string) string {
	node, _ := os.Hostname()
	return fmt.Sprintf("%s-%d@%s@", prefix, os.Geteuid(), node)
}

// List returns the directories that New has created for this user on this node.
func List(parent, prefix string) (dirs []string) {
	prefix = ownPrefix(prefix)
	entries, _ := os.ReadDir(parent)
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), prefix) && e.IsDir() {
			dirs = append(dirs, filepath.Join(parent, e.Name()))
		}
	}
	return dirs
}

// RemoveIfAbandoned deletes a directory from List unless its creator may still be using it.
func RemoveIfAbandoned(path string) {
	dir, err := os.Open(path)
	if err != nil {
		return
	}
	defer dir.Close()
	info, err := dir.Stat()
	if err != nil {
		return
	}
	if names, _ := dir.Readdirnames(1); len(names) == 0 && time.Since(info.ModTime()) < time.Minute { // it may not be locked yet
		return
	}
	err = unix.Flock(int(dir.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if err != nil && !hostpath.IsUnsupported(err) {
		return
	}
	var st unix.Statfs_t
	isLocal := unix.Fstatfs(int(dir.Fd()), &st) == nil && hostpath.KindOfStatfs(st).IsLocal()
	if err == nil && isLocal || creatorHasExited(path) || time.Since(info.ModTime()) > abandonedAge {
		_ = os.RemoveAll(path)
	}
}

// pidNamespace returns a string that identifies this PID namespace among those of all nodes. In a Dir's name, the string precedes
// the process ID.
func pidNamespace() string {
	var st unix.Stat_t
	_ = unix.Stat("/proc/self/ns/pid", &st)
	boot, _ := hostpath.BootID()
	return fmt.Sprintf("%.8s.%d.", boot, st.Ino)
}

func creatorHasExited(path string) bool {
	_, rest, _ := strings.Cut(filepath.Base(path), "@"+pidNamespace())
	number, _, _ := strings.Cut(rest, "-")
	pid, err := strconv.Atoi(number)
	return err == nil && unix.Kill(pid, 0) == unix.ESRCH
}

// Remove deletes the directory with its files.
func (s Dir) Remove() {
	_ = os.RemoveAll(s.Name())
	_ = s.Close()
}
