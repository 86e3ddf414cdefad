package job

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/dialect"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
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
	step := dialect.Step{
		Options: s.Options, Dir: s.Dir, Environ: s.Environ, HostPaths: s.HostPaths, Nodes: len(s.Hosts), Tasks: s.Tasks,
		Tree: tree, Layer: layer, Scratch: c.Hooks.Containers, Images: images, Shared: s.Shared, Site: site,
		WritableSize: int64(c.Run.WritableSize),
	}
	if s.Options.Pyxis {
		return dialect.Pyxis(step, image), site.CheckDevices()
	}
	spec, err := dialect.Job(step, image)
	return spec, cmp.Or(err, site.CheckDevices())
}
