package install

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// Slurm installs muster into a Slurm cluster.
type Slurm struct {
	Build
	Site       slurm.Site `json:"site"`
	Conf       string     `json:"conf,omitempty"` // slurm.conf or its directory; empty: detect
	Enroot     string     `json:"enroot"`         // file for Site.Containers
	Pyxis      *bool      `json:"-"`              // nil: as last installed
	Configless bool       `json:"-"`              // leave the configuration to the controller
	NodesReady bool       `json:"-"`              // muster is installed on all nodes
}

// slurmPrograms are the static C programs in the hooks directory.
var slurmPrograms = []string{"task-prolog", "ask", "launch"}

// Apply installs, undoes or purges, as c says.
func (s Slurm) Apply(ctx context.Context, c *Change) error {
	if err := absolute(&s.Prefix, &s.Conf, &s.Site.Hooks, &s.Site.Plugin); err != nil {
		return err
	}
	for _, path := range []string{s.Site.Muster, s.Site.Config, s.Site.Jobs, s.Site.Hooks, s.Site.Plugin} {
		if strings.ContainsAny(path, " \t\n#") {
			return fmt.Errorf("%q: Slurm's configuration cannot name a path with white space or '#'", path)
		}
	}
	in := FindSlurm(ctx, s.Prefix, s.Conf)
	if in.Conf == "" && !s.Configless {
		return errors.New("slurm.conf not found: use --conf or --prefix, or --configless on a node that gets it from the controller")
	}
	if s.Configless = s.Configless || in.Conf == configlessConf; s.Configless {
		c.Note("this node gets its configuration from the controller: run the same command there")
	}
	conf, err := s.readConf(ctx, in)
	check := func() error { return in.check(ctx) }
	switch {
	case err != nil:
		return err
	case c.Purge:
		return s.purge(c, conf)
	case c.Undo && s.Configless:
		return nil
	case c.Undo:
		return c.checked(check, func() error { return conf.undo(ctx, c) })
	case conf.site.HasShifter():
		return errors.New("the plug-in of Shifter is loaded and owns --image, so jobs could run outside their images: " +
			"remove it from plugstack.conf, or use 'muster run' and 'muster activate', which need no plug-in")
	}
	if err := s.installFiles(ctx, c, in); err != nil {
		return err
	}
	if err := trustPrograms(ctx, c, s.Site.Hooks, s.Site.Plugin); err != nil || s.Configless {
		return err
	}
	return c.checked(check, func() error {
		if err := s.configure(ctx, c, conf); err != nil || s.launcherDir(conf) == "" {
			return err
		}
		return trustPrograms(ctx, c, filepath.Join(s.launcherDir(conf), "muster"))
	})
}

// installFiles installs the files of this node. It builds everything first, so a failed build changes nothing.
func (s Slurm) installFiles(ctx context.Context, c *Change, in SlurmInstallation) error {
	plugin, err := s.obtain(ctx, c, "spank_muster.so", s.Site.Plugin, "slurm/spank/muster.c", pluginFlags(in.Prefix)...)
	if err == nil {
		err = in.CheckPlugin(plugin)
	}
	if err != nil {
		return fmt.Errorf("%w; install a C compiler and this Slurm's headers (libslurm-dev, slurm-devel), or use --prefix or --from", err)
	}
	s.Version, s.Site.Bin, s.Conf = recordVersion, in.Bin(), in.Conf
	files := s.Site.Scripts()
	for _, name := range slurmPrograms {
		build := s.Build
		if !exists(filepath.Join(s.From, name)) { // unlike the plug-in, they need no headers of Slurm's
			build.From = ""
		}
		if files[name], err = build.obtain(ctx, c, name, filepath.Join(s.Site.Hooks, name), "slurm/spank/"+name+".c", "-static"); err != nil {
			return fmt.Errorf("%w; install the static C library (libc6-dev, glibc-static), or use --from", err)
		}
	}
	// step only saves time, and must be of muster's own version. 'go install' does not provide it.
	if step := s.findStep(); step != "" {
		files["step"] = step
	} else if err := c.Remove(filepath.Join(s.Site.Hooks, "step")); err != nil {
		return err
	}
	if err := writeHooks(c, s.Site.Hooks, files, s); err != nil {
		return err
	}
	if exists(filepath.Dir(s.Enroot)) {
		if err := c.Write(s.Enroot, s.Site.Containers(), 0o644); err != nil {
			return err
		}
	}
	return errors.Join(s.linkJobs(c, s.Site.Hooks), c.Write(s.Site.Plugin, plugin, 0o644))
}

// findStep returns the contents of cmd/step, from a build directory or as 'make install' has placed it.
func (s Slurm) findStep() string {
	bin := filepath.Dir(s.Site.Muster)
	dirs := []string{s.From, filepath.Join(bin, "../libexec/muster")}
	if exists(filepath.Join(bin, "spank_muster.so")) { // anywhere else, "step" is another project's program
		dirs = append(dirs, bin)
	}
	for _, dir := range dirs {
		if dir == "" {
			continue
		}
		if step, _ := ReadOptional(filepath.Join(dir, "step")); step != "" {
			return step
		}
	}
	return ""
}

// linkJobs makes the link through which the task-prolog in dir finds hooks.jobs.
func (s Slurm) linkJobs(c *Change, dir string) error {
	link := filepath.Join(dir, "jobs")
	if target, _ := os.Readlink(link); target == s.Site.Jobs {
		return nil
	}
	c.Files = append(c.Files, File{Path: link, Action: written})
	if c.DryRun {
		return nil
	}
	_ = os.Remove(link)
	if err := os.Symlink(s.Site.Jobs, link); !errors.Is(err, fs.ErrExist) { // another node shares the directory
		return err
	}
	return nil
}

// purge deletes muster's files, unless Slurm still uses them.
func (s Slurm) purge(c *Change, conf slurmConf) error {
	s.Site.Launchers = s.launcherDir(conf)
	launchers := s.Site.LauncherFiles(conf.site)
	if conf.block+conf.pluginBlock != "" {
		return errors.New("the hooks are still configured: first run --undo, and 'scontrol reconfigure'")
	}
	for _, path := range append([]string{s.Site.Hooks + "/", "muster-prolog", "muster-epilog"}, launchers...) {
		if strings.Contains(conf.running, path) {
			return errors.New("the controller still uses the hooks: first run --undo there, and 'scontrol reconfigure'")
		}
	}
	for _, k := range s.Site.Keys() {
		if filepath.IsAbs(k.Value) && conf.callsHook(k) {
			return fmt.Errorf("the site's %s still runs %s: remove that call first", k.Name, k.Value)
		}
	}
	if strings.Contains(conf.site.Plugstack, s.Site.Hooks+"/") {
		return fmt.Errorf("%s still names a file in %s: remove that first", plugstackPath(conf.site), s.Site.Hooks)
	}
	if left := conf.outsideBlocks(); left != nil {
		return fmt.Errorf("the configuration still names %s: remove that first", strings.Join(left, ", "))
	}
	if err := c.Remove(append(launchers, s.Site.Plugin, s.Enroot, trustFile)...); err != nil {
		return err
	}
	if s.Site.Launchers != "" {
		c.removeEmpty(filepath.Join(s.Site.Launchers, "muster"))
	}
	return removeHooks(c, s.Site.Hooks, s.Site.Scripts(), append([]string{"step", "jobs"}, slurmPrograms...)...)
}
