package hooks

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
)

// A container is what a step's options, its image and the site's settings amount to.
type container struct {
	root       runtime.HoldOptions
	env        []string // overrides the job's environment
	workdir    string   // the default; empty: the job's working directory
	startup    []string // command prefix that prepares env and workdir, if any (see runStartup)
	directives string   // more lines for the plug-in
}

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

// describeContainer works out the container of a step whose image is mounted at tree. It changes nothing.
func (r *Runner) describeContainer(s *step, tree string) (*container, error) {
	image, err := readImageConfig(tree)
	if err != nil {
		return nil, err
	}
	config := r.Entry
	if s.Options.RemapRoot { // package managers need the image's own accounts, writable
		config.Profiles = slices.DeleteFunc(slices.Clone(config.Profiles), func(p string) bool { return p == "accounts" })
	}
	site, err := config.Resolve(s.Environ)
	if err != nil {
		return nil, err
	}
	o := s.Options
	c := &container{
		root: runtime.HoldOptions{
			Tree: tree, WritableSize: int64(r.Run.WritableSize), ReadOnly: o.ReadOnly, RemapRoot: o.RemapRoot,
			Optional: []string{"/tmp", "/var/tmp"},
		},
		env:     slices.Concat(image.Env, site.Env(image.Env)),
		startup: startupCommand(image, o.Entrypoint),
	}
	if err := errors.Join(site.Apply(&c.root), c.root.Show(s.HostPaths, "")); err != nil {
		return nil, err
	}
	c.root.ShowJobDirs(s.getenv("TMPDIR"))
	if o.Pyxis {
		c.workdir = filepath.Join("/", image.WorkingDir)
		c.root.Workdir = c.workdir
	} else {
		c.root.ShowWorkdir(s.Dir, s.getenv("PWD"))
	}
	if o.RemapRoot {
		c.directives += directive("fakeroot", "")
	}
	c.mountHome(s)
	for _, b := range o.Binds {
		c.addBind(b)
		if b.Source != b.Target && !b.Tmpfs {
			c.directives += directive("uses", b.Source)
		}
	}
	c.adjustEnv(s)
	return c, nil
}

func (c *container) mountHome(s *step) {
	home := s.getenv("HOME")
	if _, ok := lookupEnv(c.env, "HOME"); home != "" && (!ok || s.Options.Pyxis && !s.Options.HideHome) {
		c.env = append(c.env, "HOME="+home)
	}
	if s.Options.RemapRoot {
		c.env = append(c.env, "HOME=/root")
	}
	if s.Options.HideHome || !filepath.IsAbs(home) {
		return
	}
	c.root.ShowJobDirs(home)
	if s.Options.RemapRoot {
		c.root.Binds = append(c.root.Binds, runtime.Bind{Source: home, Target: "/root", Optional: true})
	}
}

// addBind adds one of the user's mounts. It goes before any mount below its target, which it would otherwise hide.
func (c *container) addBind(b runtime.Bind) {
	binds := slices.DeleteFunc(c.root.Binds, func(old runtime.Bind) bool { return old.Target == b.Target })
	at := slices.IndexFunc(binds, func(old runtime.Bind) bool { return strings.HasPrefix(old.Target, b.Target+"/") })
	if at < 0 {
		at = len(binds)
	}
	c.root.Binds = slices.Insert(binds, at, b)
	if b.Source != b.Target || b.ReadOnly {
		c.directives += directive("uses", b.Target)
	}
}

// workdir returns the working directory that the user asked for, or "".
func (s *step) workdir() string {
	switch dir := s.Options.Workdir; {
	case dir == "" || filepath.IsAbs(dir):
		return dir
	case s.Options.Pyxis:
		return filepath.Join("/", dir)
	default:
		return filepath.Join(s.Dir, dir)
	}
}
