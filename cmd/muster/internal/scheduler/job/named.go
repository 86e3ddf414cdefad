package job

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/jobhooks"
)

// bootLink is a symbolic link in a ContainersDir. Its target is the kernel's boot ID at the time when the directory was
// created. No container can have this name.
const bootLink = ":boot"

// memoryDir is a tmpfs that all users can write to.
const memoryDir = "/dev/shm"

// NamedLayers returns the directory that holds named containers, given hooks.containers. That is memory where the setting
// names a part of a diskless node's root that overlayfs cannot write to.
func NamedLayers(setting string) string {
	if runtime.CanHoldLayer(setting) {
		return setting
	}
	return memoryDir
}

// ContainersDir holds a job's named containers. It includes the host name in case several nodes share its parent.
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
	// The error is ignored, because the link exists from the job's second step on.
	_ = os.Symlink(bootID(), filepath.Join(dir, bootLink))
	return nil
}

// OwnedDir reports whether path is a directory of a user.
func OwnedDir(path string, uid uint32) bool {
	var st unix.Stat_t
	return unix.Lstat(path, &st) == nil && st.Mode&unix.S_IFMT == unix.S_IFDIR && st.Uid == uid
}

// RemoveContainers deletes a job's named containers, and the temporary layers and partial saves of steps that were killed.
func RemoveContainers(c *hook.Call, j jobhooks.Job) {
	runtime.SweepScratch(c.Hooks.Containers, int(j.UID))
	dir := ContainersDir(c, j)
	if !OwnedDir(dir, j.UID) {
		return
	}
	if err := errors.Join(removePartialSaves(dir, j.UID), runtime.RemoveLayer(dir)); err != nil {
		c.Logf("job %s: %v", j.ID, err)
	}
}

// RemoveContainersOfEarlierBoots deletes the containers of the jobs that were running when this node crashed. No epilog does
// that, and a job that is requeued must not find what its first run wrote.
func RemoveContainersOfEarlierBoots(c *hook.Call) {
	entries, _ := os.ReadDir(NamedLayers(c.Hooks.Containers))
	prefix, boot := containersPrefix(), bootID()
	for _, entry := range entries {
		rest, isOfThisNode := strings.CutPrefix(entry.Name(), prefix)
		user, stage, _ := strings.Cut(rest, "-")
		scheduler, id, _ := strings.Cut(stage, "-")
		uid, err := strconv.ParseUint(user, 10, 32)
		if !isOfThisNode || err != nil || scheduler != "slurm" && scheduler != "flux" {
			continue
		}
		j := jobhooks.Job{Scheduler: scheduler, ID: id, UID: uint32(uid)}
		created, err := os.Readlink(filepath.Join(ContainersDir(c, j), bootLink))
		if err == nil && boot != "" && created != boot {
			RemoveContainers(c, j)
		}
	}
}

// bootID returns "" if /proc does not have the ID.
func bootID() string {
	return strings.TrimSpace(string(hook.ReadOr("/proc/sys/kernel/random/boot_id")))
}
