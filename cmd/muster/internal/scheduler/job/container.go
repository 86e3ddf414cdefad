package job

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/dialect"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/jobhooks"
)

// ReadImageConfig reads the configuration that the agent stores beside a mount. PATH is never the host's.
func ReadImageConfig(tree string) (origin.Config, error) {
	var file struct{ Config origin.Config }
	b, err := os.ReadFile(filepath.Join(filepath.Dir(tree), agent.ConfigName))
	if err == nil {
		err = json.Unmarshal(b, &file)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return file.Config, fmt.Errorf("reading the image's configuration: %w", err)
	}
	file.Config.Env = append([]string{"PATH=" + runtime.DefaultPath}, file.Config.Env...)
	return file.Config, nil
}

// DescribeContainer reads what a step's container depends on, and applies the step's dialect. The image is mounted at
// tree; layer and images are as in dialect.Step. It changes nothing.
func DescribeContainer(c *hook.Call, s *Request, tree, layer string, images []runtime.Bind) (runtime.Spec, error) {
	image, err := ReadImageConfig(tree)
	if err != nil {
		return runtime.Spec{}, err
	}
	config := c.Entry
	if s.Options.RemapRoot { // package managers need the image's own accounts, writable
		config.Profiles = slices.DeleteFunc(slices.Clone(config.Profiles), func(p string) bool { return p == "accounts" })
	}
	site, err := config.Resolve(s.Environ)
	if err != nil {
		return runtime.Spec{}, err
	}
	describe := dialect.Job
	if s.Options.Pyxis {
		describe = dialect.Pyxis
	}
	return describe(dialect.Step{
		Options: s.Options, Dir: s.Dir, Environ: s.Environ, HostPaths: s.HostPaths, Nodes: len(s.Hosts), Tasks: s.Tasks,
		Tree: tree, Layer: layer, Scratch: c.Hooks.Containers, Images: images, Shared: s.Shared, Site: site,
		WritableSize: int64(c.Run.WritableSize),
	}, image), site.CheckDevices()
}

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
	host, _ := os.Hostname()
	return filepath.Join(NamedLayers(c.Hooks.Containers), fmt.Sprintf("muster-%s-%d-%s", host, j.UID, j.Stage()))
}

// MakeContainersDir creates a job's ContainersDir unless it exists. The caller is the job's user.
func MakeContainersDir(dir string, uid uint32) error {
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("hooks.containers: %w", err)
	}
	if !OwnedDir(dir, uid) {
		return fmt.Errorf("%s belongs to another user", dir)
	}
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
