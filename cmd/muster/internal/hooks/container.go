package hooks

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
	"github.com/muster-hpc/muster/cmd/muster/internal/dialect"
)

// readImageConfig reads the configuration that the agent stores beside a mount. PATH is never the host's.
func readImageConfig(tree string) (origin.Config, error) {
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

// describeContainer reads what a step's container depends on, and applies the step's dialect. The image is mounted at
// tree; layer and images are as in dialect.Step. It changes nothing.
func (r *Runner) describeContainer(s *step, tree, layer string, images []runtime.Bind) (runtime.Spec, error) {
	image, err := readImageConfig(tree)
	if err != nil {
		return runtime.Spec{}, err
	}
	config := r.Entry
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
		Tree: tree, Layer: layer, Scratch: r.Hooks.Containers, Images: images, Site: site,
		WritableSize: int64(r.Run.WritableSize),
	}, image), site.CheckDevices()
}

// tellTaskSetup tells the plug-in what spec asks of it, apart from setting variables.
func (r *Runner) tellTaskSetup(spec runtime.Spec) {
	if dir := cmp.Or(spec.Command.Dir, spec.Root.Workdir); dir != "" {
		r.tellPlugin("cwd", dir)
	}
	if spec.Root.RemapRoot {
		r.tellPlugin("fakeroot", "")
	}
	for _, path := range spec.Tasks.Uses {
		r.tellPlugin("uses", path)
	}
	for _, name := range spec.Tasks.Unset {
		r.tellPlugin("unset", name)
	}
	for _, pair := range spec.Tasks.Copy {
		r.tellPlugin("copy", pair)
	}
}
