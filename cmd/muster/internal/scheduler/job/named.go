package job

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/jobhooks"
)

// bootLink is a symbolic link in a ContainersDir. Its target is the kernel's boot ID at the time when the directory was
// created. No container can have this name.
const bootLink = ":boot"

// discardedSuffix ends the name of a ContainersDir that is about to be deleted.
const discardedSuffix = ".discarded"

// memoryDir is a tmpfs that all users can write to.
const memoryDir = "/dev/shm"

// NamedLayers returns the directory that holds named containers. This is normally the given value of hooks.containers. If that path
// is on a diskless node's root file system that overlayfs cannot write to, NamedLayers returns memoryDir.
func NamedLayers(setting string) string {
	if runtime.CanHoldLayer(setting) {
		return setting
	}
	return memoryDir
}

// ContainersDir returns the directory for a job's named containers. Its name includes the host name, because several nodes may share
// the parent directory.
func ContainersDir(c *hook.Call, j jobhooks.Job) string {
	return filepath.Join(NamedLayers(c.Hooks.Containers), fmt.Sprintf("%s%d-%s", containersPrefix(), j.UID, j.Stage()))
}

func containersPrefix() string {
	host, _ := os.Hostname()
	return "muster-" + host + "-"
}

// MakeContainersDir creates a job's ContainersDir unless it exists. The caller is the job's user.
func MakeContainersDir(dir string, uid uint32) error {
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("hooks.containers: %w", err)
	}
	if !OwnedDir(dir, uid) {
		return fmt.Errorf("%s belongs to another user", dir)
	}
	// The error is ignored, because an earlier step of the job may have created the link.
	_ = os.Symlink(bootID(), filepath.Join(dir, bootLink))
	return nil
}

// OwnedDir reports whether path is a directory owned by uid.
func OwnedDir(path string, uid uint32) bool {
	var st unix.Stat_t
	return unix.Lstat(path, &st) == nil && st.Mode&unix.S_IFMT == unix.S_IFDIR && st.Uid == uid
}

// RemoveContainers deletes a job's named containers, and the temporary layers and partial saves of steps that were killed.
func RemoveContainers(c *hook.Call, j jobhooks.Job) {
	runtime.SweepScratch(c.Hooks.Containers, int(j.UID))
	dir := ContainersDir(c, j)
	if err := removeContainersDir(dir, j.UID); err != nil {
		c.Logf("job %s: %v", j.ID, err)
	}
}

func removeContainersDir(dir string, uid uint32) error {
	if !OwnedDir(dir, uid) {
		return nil
	}
	return errors.Join(removePartialSaves(dir, uid), runtime.RemoveLayer(dir))
}

// DiscardContainersOfEarlierBoots discards the containers of the jobs that were running when this node crashed. No epilog removes
// these containers, and a requeued job must not see what its first run wrote.
//
// It only renames their directories. The returned function deletes them, which can take minutes.
func DiscardContainersOfEarlierBoots(c *hook.Call) (remove func()) {
	parent, boot := NamedLayers(c.Hooks.Containers), bootID()
	ofThisNode := regexp.MustCompile("^" + regexp.QuoteMeta(containersPrefix()) + `(\d+)-(slurm|flux)-`)
	discarded := map[string]uint32{}
	entries, _ := os.ReadDir(parent)
	for _, entry := range entries {
		match := ofThisNode.FindStringSubmatch(entry.Name())
		if match == nil {
			continue
		}
		uid, _ := strconv.ParseUint(match[1], 10, 32)
		dir := filepath.Join(parent, entry.Name())
		created, _ := os.Readlink(filepath.Join(dir, bootLink))
		switch {
		case strings.HasSuffix(dir, discardedSuffix): // an earlier agent did not finish deleting this directory
			discarded[dir] = uint32(uid)
		case created != "" && boot != "" && created != boot:
			renamed := dir + "." + boot + discardedSuffix
			if err := os.Rename(dir, renamed); err != nil {
				slog.Warn("cannot remove the containers of an earlier boot", "cause", err)
			}
			discarded[renamed] = uint32(uid)
		}
	}
	return func() {
		for dir, uid := range discarded {
			if err := removeContainersDir(dir, uid); err != nil {
				slog.Warn("cannot remove the containers of an earlier boot", "cause", err)
			}
		}
	}
}

// bootID returns the kernel's boot ID, or "" if /proc does not provide it.
func bootID() string {
	id, _ := hostpath.BootID()
	return id
}
