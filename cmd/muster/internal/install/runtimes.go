package install

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/configs/runtimes"
)

// ContainerdConfig is containerd's default configuration file.
const ContainerdConfig = "/etc/containerd/config.toml"

// A Runtime configures a container runtime to pull through the agent.
type Runtime struct {
	File        string   // the runtime's configuration
	Mirror      string   // mirror.listen
	Socket      string   // agent.socket
	Registries  []string // podman only
	MirrorsOnly bool     // containerd only
	Snapshotter bool     // containerd only
	Restart     bool
}

// Containerd edits containerd's configuration and hosts.toml files.
func (r Runtime) Containerd(ctx context.Context, c *Change) error {
	r.checkPort(c)
	was, err := ReadOptional(r.File)
	if err != nil {
		return err
	}
	if r.MirrorsOnly {
		certs, named := runtimes.Certs(was)
		if !named && !c.Undo {
			c.Note("%s does not name a config_path: Kubernetes pulls through muster once it is set to %s", r.File, certs)
		}
		return r.hostsFiles(c, certs)
	}
	settings := runtimes.Containerd{Version: containerdVersion(ctx), Socket: r.Socket, Snapshotter: r.Snapshotter}
	text, certs, notes, err := settings.Set(was)
	if c.Undo {
		text, certs, notes = runtimes.Undo(was), cmp.Or(certs, runtimes.CertsDir), nil
	} else if err != nil {
		return fmt.Errorf("%s: %w", r.File, err)
	}
	// Mirrors first: containerd reads them at each pull, and does not start with a wrong configuration.
	if err := r.hostsFiles(c, certs); err != nil {
		return err
	}
	if err := editRuntime(c, r.File, text, runtimes.Undo); err != nil {
		return err
	}
	c.Notes = append(c.Notes, notes...)
	if text != "" {
		for _, f := range runtimes.Findings(text) {
			c.Notes = append(c.Notes, strings.TrimSuffix(f.Text+"; "+f.Remedy, "; "))
		}
	}
	return r.apply(ctx, c, "restart", "containerd")
}

// containerdVersion is the configuration version of the installed containerd, or 0 if there is none.
func containerdVersion(ctx context.Context) int64 {
	out, err := Run(ctx, nil, "containerd", "--version") // containerd github.com/containerd/containerd 1.6.20~ds1 …
	if err != nil {
		return 0
	}
	for _, w := range strings.Fields(out) {
		if strings.HasPrefix(w, "1.") || strings.HasPrefix(w, "v1.") {
			return 2
		}
	}
	return 3
}

// hostsFiles edits the default hosts.toml and that of each registry.
func (r Runtime) hostsFiles(c *Change, dir string) error {
	files, err := filepath.Glob(filepath.Join(dir, "*", "hosts.toml"))
	if err != nil {
		return err
	}
	if all := filepath.Join(dir, "_default", "hosts.toml"); !slices.Contains(files, all) {
		files = append(files, all)
	}
	for _, file := range files {
		was, err := ReadOptional(file)
		if err != nil {
			return err
		}
		text := runtimes.Undo(was)
		if !c.Undo {
			if text, err = runtimes.Hosts(was, r.Mirror); err != nil {
				c.Note("%s: %v; this registry is not mirrored", file, err)
				continue
			}
		}
		if err := editRuntime(c, file, text, runtimes.Undo); err != nil {
			return err
		}
	}
	if c.Undo {
		c.removeEmpty(filepath.Join(dir, "_default"), dir)
	}
	return nil
}

// Podman writes a drop-in for registries.conf.
func (r Runtime) Podman(_ context.Context, c *Change) error {
	r.checkPort(c)
	text := ""
	if !c.Undo {
		var site, notes []string
		files, _ := filepath.Glob(filepath.Join(filepath.Dir(r.File), "*.conf"))
		for _, file := range append(files, filepath.Join(filepath.Dir(r.File), "..", "registries.conf")) {
			if other, err := ReadOptional(file); err == nil && filepath.Clean(file) != filepath.Clean(r.File) {
				site = append(site, other)
			}
		}
		text, notes = runtimes.Podman(r.Mirror, r.Registries, site)
		c.Notes = append(c.Notes, notes...)
	}
	return editRuntime(c, r.File, text, func(string) string { return "" }) // the whole file is muster's
}

// Docker edits daemon.json.
func (r Runtime) Docker(ctx context.Context, c *Change) error {
	r.checkPort(c)
	was, err := ReadOptional(r.File)
	if err != nil {
		return err
	}
	undo := func(s string) string { return runtimes.UndoDocker(s, r.Mirror) }
	text := undo(was)
	if !c.Undo {
		if text, err = runtimes.Docker(was, r.Mirror); err != nil {
			return fmt.Errorf("%s: %w", r.File, err)
		}
	}
	if err := editRuntime(c, r.File, text, undo); err != nil {
		return err
	}
	return r.apply(ctx, c, "reload", "docker")
}

func (r Runtime) checkPort(c *Change) {
	_, port, _ := net.SplitHostPort(r.Mirror)
	if n, _ := strconv.Atoi(port); n >= 1024 && !c.Undo {
		c.Note("while the agent is down, any local user can bind port %d and serve a different image for a tag: "+
			"use a port below 1024 in mirror.listen", n)
	}
}

// apply has the runtime read a changed configuration, or says how to.
func (r Runtime) apply(ctx context.Context, c *Change, verb, unit string) error {
	switch {
	case c.DryRun || !c.Changed(r.File):
	case r.Restart:
		_, err := Run(ctx, nil, "systemctl", verb, unit)
		return err
	default:
		c.Note("to apply the change: systemctl %s %s (containers keep running)", verb, unit)
	}
	return nil
}

// editRuntime writes a file, or removes it if text is empty. Undo also deletes the backups that differ from the
// restored file only in muster's own lines.
func editRuntime(c *Change, file, text string, undo func(string) string) (err error) {
	mode := fs.FileMode(0o644)
	if st, err := os.Stat(file); err == nil {
		mode = st.Mode().Perm()
	}
	if text != "" {
		err = c.replace(file, text, mode, !c.Undo)
	} else {
		err = c.Remove(file)
	}
	if err != nil || !c.Undo || c.DryRun {
		return err
	}
	backups, err := filepath.Glob(file + backupInfix + "*")
	for _, b := range backups {
		if was, e := os.ReadFile(b); e == nil && undo(string(was)) == text {
			err = errors.Join(err, os.Remove(b))
		}
	}
	return err
}
