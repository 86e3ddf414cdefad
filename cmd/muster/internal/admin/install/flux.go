package install

import (
	"cmp"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/jobhooks/flux"
)

// Flux installs muster into a Flux system instance.
type Flux struct {
	Build
	Site flux.Site `json:"site"` // an empty Site.Flux is detected
}

// muster's files under Flux's configuration directory.
const (
	fluxSystem = "system/conf.d/muster.toml"
	fluxIMP    = "imp/conf.d/muster.toml"
	fluxRc     = "shell/lua.d/muster.lua"
	fluxCLI    = "cli/plugins/muster.py"
)

//go:embed flux_validator.py
var fluxValidator string

var fluxDropIns = []string{"system/epilog.d/muster", "system/housekeeping.d/muster", "system/prolog.d/muster"}

// A FluxInstallation is the Flux of this node. Fields are empty for what was not found.
type FluxInstallation struct {
	Prefix string
	Conf   string // configuration directory
}

// FindFlux locates Flux. Its arguments, if not empty, override the detection.
func FindFlux(ctx context.Context, prefix, conf string) FluxInstallation {
	var last Flux
	_, _ = readRecord(FluxHooks, &last) // only a hint
	in := FluxInstallation{
		Prefix: cmp.Or(prefix, findPrefix("flux", last.Prefix, strings.TrimSuffix(cmp.Or(conf, last.Site.Flux), "/etc/flux"), "/usr", "/usr/local", "/opt/flux")),
		Conf:   cmp.Or(conf, last.Site.Flux),
	}
	if in.Conf == "" && in.Prefix != "" {
		in.Conf, _ = in.Run(ctx, "config", "builtin", "confdir")
	}
	if in.Conf == "" && exists("/etc/flux") {
		in.Conf = "/etc/flux"
	}
	return in
}

// Program is the path of the flux command.
func (in FluxInstallation) Program() string {
	return filepath.Join(cmp.Or(in.Prefix, "/usr"), "bin", "flux")
}

// Run runs the flux command.
func (in FluxInstallation) Run(ctx context.Context, args ...string) (string, error) {
	return Run(ctx, nil, in.Program(), args...)
}

// Files reads the configuration, by path relative to in.Conf.
func (in FluxInstallation) Files() (map[string]string, error) {
	files := map[string]string{}
	for _, pattern := range flux.Configs {
		paths, err := filepath.Glob(filepath.Join(in.Conf, pattern))
		if err != nil {
			return nil, err
		}
		for _, path := range paths {
			if st, err := os.Stat(path); err != nil || !st.Mode().IsRegular() {
				continue
			}
			if files[filepath.Join(filepath.Dir(pattern), filepath.Base(path))], err = ReadOptional(path); err != nil {
				return nil, err
			}
		}
	}
	return files, nil
}

// Reload has the running instance apply its configuration. It must run on rank 0.
func (in FluxInstallation) Reload(ctx context.Context) error {
	if _, err := in.Run(ctx, "config", "reload"); err != nil {
		return err
	}
	loaded, err := in.Run(ctx, "jobtap", "list")
	if err == nil && !strings.Contains(loaded, "perilog.so") {
		_, err = in.Run(ctx, "jobtap", "load", "perilog.so")
	}
	return err
}

// Apply installs, undoes or purges, as c says.
func (f Flux) Apply(ctx context.Context, c *Change) error {
	f.Site.Flux, f.Site.Launchers = FindFlux(ctx, f.Prefix, f.Site.Flux).Conf, true
	if f.Site.Flux == "" {
		return errors.New("no Flux installation found: put flux on PATH, or use --prefix or --conf")
	}
	if err := absolute(&f.Prefix, &f.Site.Flux, &f.Site.Hooks, &f.Site.Plugin); err != nil {
		return err
	}
	switch {
	case c.Purge:
		return f.purge(c)
	case c.Undo:
		if err := f.checkRemovable(fluxSystem); err != nil {
			return err
		}
		// The lua.d file stays: without the plug-in it fails jobs with an image, which would otherwise run on the host.
		return c.Remove(f.path(fluxSystem), f.path("system/prolog.d/muster"), f.Site.Plugin, filepath.Join(f.Site.Hooks, recordFile))
	}
	first := len(c.Files)
	if err := f.install(ctx, c, true); err != nil {
		return Restore(c.Files[first:], err)
	}
	return nil
}

func (f Flux) path(name string) string { return filepath.Join(f.Site.Flux, name) }

// install writes the node's files, and if configure is set, the configuration of the instance and the IMP.
func (f Flux) install(ctx context.Context, c *Change, configure bool) error {
	in := FindFlux(ctx, f.Prefix, f.Site.Flux)
	have, err := in.Files()
	if err != nil {
		return err
	}
	for _, name := range flux.Ours {
		delete(have, name)
	}
	files, notes, err := f.Site.Files(have)
	if err != nil {
		return fmt.Errorf("%s: %w", in.Conf, err)
	}
	c.Notes, files[fluxCLI] = append(c.Notes, notes...), fluxValidator
	plugin, err := f.obtain(ctx, c, "flux_muster.so", f.Site.Plugin, "flux/shell/muster.c", pluginFlags(in.Prefix)...)
	if err != nil {
		return fmt.Errorf("shell plug-in: %w; install a C compiler and Flux's headers, or use --from", err)
	}
	write := func(names ...string) (err error) {
		for _, name := range names {
			switch text, isTOML := files[name], strings.HasSuffix(name, ".toml"); {
			case err != nil, isTOML && !configure:
			case isTOML:
				err = f.writeTOML(c, name, text)
			case text == "":
				err = c.Remove(f.path(name))
			case name == fluxRc, name == fluxCLI:
				err = c.Write(f.path(name), text, 0o644)
			default:
				err = c.Write(f.path(name), text, 0o755)
			}
		}
		return err
	}
	// A launcher takes the existence of a hook to mean that the node is ready, so the hooks follow the IMP's tables.
	if err := c.Write(f.Site.Plugin, plugin, 0o644); err != nil {
		return err
	}
	if err := write(fluxRc, fluxCLI, fluxIMP); err != nil {
		return err
	}
	f.Version = recordVersion
	if err := writeHooks(c, f.Site.Hooks, f.Site.Scripts(), f); err != nil {
		return err
	}
	return write(append(slices.Clone(fluxDropIns), fluxSystem)...)
}

func (f Flux) purge(c *Change) error {
	have, err := FluxInstallation{Conf: f.Site.Flux}.Files()
	if err != nil {
		return err
	}
	if have[fluxSystem] != "" {
		return errors.New("the hooks are still configured: first run --undo, and 'flux config reload' on rank 0")
	}
	for name, text := range have {
		if !slices.Contains(flux.Ours, name) && strings.Contains(text, f.Site.Hooks+"/") {
			return fmt.Errorf("%s still names a hook in %s: remove that first", f.path(name), f.Site.Hooks)
		}
	}
	if err := f.checkRemovable(fluxIMP); err != nil {
		return err
	}
	if err := removeHooks(c, f.Site.Hooks, f.Site.Scripts()); err != nil {
		return err
	}
	for _, name := range flux.Ours {
		if err := c.Remove(f.path(name)); err != nil {
			return err
		}
	}
	compiled, _ := filepath.Glob(f.path("cli/plugins/__pycache__/muster.*.pyc")) // Python's cache
	return c.Remove(append(compiled, f.path(fluxCLI), f.Site.Plugin)...)
}
