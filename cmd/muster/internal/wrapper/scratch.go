package wrapper

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// A scratch is a conversion's temporary directory. Its creator keeps it locked, so that later conversions can recognize directories
// left by killed processes. The name includes the creator's process ID for shared file systems, where a lock may not reach
// another mount, or another node with the same name.
type scratch struct{ dir *os.File }

// abandonedAge is when a scratch counts as abandoned even though its creator cannot be checked, as after a reboot.
const abandonedAge = 24 * time.Hour

// newScratch creates a scratch in parent, or else in the default directory for temporary files. It first removes those that
// this user has abandoned there. Their names have the node's, because locks on directories do not reach other nodes.
func newScratch(parent, prefix string) (scratch, error) {
	parent, prefix = cmp.Or(parent, os.TempDir()), ownPrefix(prefix)
	for _, dir := range scratchesIn(parent, prefix) {
		removeIfAbandoned(dir)
	}
	path, err := os.MkdirTemp(parent, fmt.Sprintf("%s%s%d-", prefix, pidNamespace(), os.Getpid()))
	if err != nil {
		return scratch{}, err
	}
	dir, err := os.Open(path)
	if err != nil {
		_ = os.Remove(path)
		return scratch{}, err
	}
	_ = unix.Flock(int(dir.Fd()), unix.LOCK_EX) // where that fails, nobody else gets the lock either
	return scratch{dir}, nil
}

func ownPrefix(prefix string) string {
	node, _ := os.Hostname()
	return fmt.Sprintf("%s-%d@%s@", prefix, os.Geteuid(), node)
}

func scratchesIn(parent, prefix string) (dirs []string) {
	entries, _ := os.ReadDir(parent)
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), prefix) && e.IsDir() {
			dirs = append(dirs, filepath.Join(parent, e.Name()))
		}
	}
	return dirs
}

const conversionPrefix = "muster-convert"

// ConversionDirs returns the temporary directories of the user's running and killed conversions on this node, in the usual places.
func ConversionDirs() (dirs []string) {
	for _, parent := range []string{"/tmp", "/var/tmp", os.TempDir(), os.Getenv("APPTAINER_TMPDIR"), os.Getenv("SINGULARITY_TMPDIR")} {
		dirs = append(dirs, scratchesIn(parent, ownPrefix(conversionPrefix))...)
	}
	slices.Sort(dirs)
	return slices.Compact(dirs)
}

func removeIfAbandoned(path string) {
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

// pidNamespace returns a string that identifies this PID namespace among those of all nodes. In a scratch's name, the string precedes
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

func (s scratch) path() string { return s.dir.Name() }

func (s scratch) remove() {
	_ = os.RemoveAll(s.path())
	_ = s.dir.Close()
}
