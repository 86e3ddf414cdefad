package main

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/hooks"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// installFlags are the flags of muster install slurm.
type installFlags struct {
	conf   string // directory of slurm.conf
	site   slurm.Site
	enroot string // the file of mounts that is for pyxis
	built  string // directory of what is to be copied
	dryRun bool
	undo   bool
}

const defaultSlurm = "/etc/slurm"

func (a *app) installCommand() *cobra.Command {
	c := &cobra.Command{Use: "install", Short: "put muster into the configuration of a scheduler or container runtime, and take it out again"}
	var f installFlags
	s := &cobra.Command{
		Use:   "slurm",
		Short: "hooks, plug-in and the lines of slurm.conf and plugstack.conf",
		Long: `Writes the hooks' scripts, installs the plug-in, and adds a block of lines to slurm.conf and plugstack.conf. Each file
that changes is copied first (slurm.conf.before-muster-…). A line that the site has set itself stays, and is named with what to
do about it. --dry-run shows it all and changes nothing; --undo takes everything out again.

Afterwards: the same scripts and the plug-in belong on every node (run it there, or share the directories), then
'scontrol reconfigure'. 'muster doctor' looks at the result.`,
		Args: arguments(cobra.NoArgs),
		RunE: func(*cobra.Command, []string) error { return a.installSlurm(f) },
	}
	fl := s.Flags()
	fl.StringVar(&f.conf, "conf", defaultSlurm, "directory of slurm.conf")
	fl.StringVar(&f.site.Hooks, "hooks", "/usr/lib/muster/slurm", "directory for the hooks' scripts, the same on all nodes")
	fl.StringVar(&f.site.Plugin, "plugin", "/usr/lib/muster/spank_muster.so", "where the plug-in is to be, the same on all nodes")
	fl.StringVar(&f.enroot, "enroot", slurm.EnrootMounts, "where pyxis is used: the file that has enroot show the hooks' scripts; nothing is written where its directory is not")
	fl.StringVar(&f.built, "from", "", "directory with spank_muster.so, task-prolog, ask and step as 'make' has built them; default that of this program")
	fl.BoolVar(&f.dryRun, "dry-run", false, "show what would be written, and write nothing")
	fl.BoolVar(&f.undo, "undo", false, "take it all out again")
	a.jsonFlag(s)
	c.AddCommand(s, a.installFluxCommand(), a.installContainerd(), a.installPodman(), a.installDocker())
	return c
}

// An installed is what install did, or would do.
type installed struct {
	Files   []installedFile `json:"files"`
	Notes   []string        `json:"notes"`
	DryRun  bool            `json:"dryRun"`
	Removed bool            `json:"removed"`
}

type installedFile struct {
	Path   string `json:"path"`
	Does   string `json:"does"` // written, removed, unchanged
	Backup string `json:"backup,omitempty"`
	Text   string `json:"text,omitempty"` // of a dry run: lines that would go (-) and come (+)
}

func (a *app) installSlurm(f installFlags) error {
	exe, err := os.Executable()
	if err != nil {
		return err
	}
	f.site.Muster, f.site.Jobs, f.site.Socket = exe, a.cfg.Hooks.Jobs, hooks.Socket(a.cfg.Agent.Socket)
	f.site.Config = a.configFile
	if f.built == "" {
		f.built = filepath.Dir(exe)
	}
	r := installed{DryRun: f.dryRun, Removed: f.undo, Notes: []string{}}
	// The scripts and the plug-in come before the lines that name them, and go after them: Slurm never looks for what is not there.
	steps := []func(installFlags, *installed) error{a.installPlugin, a.installScripts, a.installEnroot, a.installConf}
	if f.undo {
		slices.Reverse(steps)
	}
	for _, step := range steps {
		if err := step(f, &r); err != nil {
			return err
		}
	}
	if !f.undo {
		r.Notes = append(r.Notes, "on every node: the same scripts and plug-in; then, once: scontrol reconfigure")
	}
	return a.installResult(r)
}

func (a *app) installResult(r installed) error {
	if r.DryRun {
		r.Notes = append(r.Notes, "this was a dry run: nothing has changed")
	}
	return a.result(r, func(w io.Writer) {
		for _, x := range r.Files {
			fmt.Fprintf(w, "%-10s %s", x.Does, x.Path)
			if x.Backup != "" {
				fmt.Fprintf(w, " (before: %s)", x.Backup)
			}
			fmt.Fprintln(w)
			if x.Text != "" {
				fmt.Fprintln(w, x.Text)
			}
		}
		for _, n := range r.Notes {
			fmt.Fprintln(w, "note:", n)
		}
	})
}

func (a *app) installScripts(f installFlags, r *installed) error {
	return installScripts(f.site.Hooks, f.site.Scripts(), f, r)
}

func installScripts(dir string, scripts map[string]string, f installFlags, r *installed) error {
	for _, name := range slices.Sorted(maps.Keys(scripts)) {
		path := filepath.Join(dir, name)
		if f.undo {
			if err := remove(path, f, r); err != nil {
				return err
			}
			continue
		}
		if err := replace(path, []byte(scripts[name]), 0o755, false, f, r); err != nil {
			return err
		}
	}
	return nil
}

// installPlugin installs the small programs: the plug-in, what hands hooks to the agent, what makes steps' roots, and the TaskProlog, which finds the jobs' notes through a link beside it.
func (a *app) installPlugin(f installFlags, r *installed) error {
	task, ask, step, link := filepath.Join(f.site.Hooks, "task-prolog"), filepath.Join(f.site.Hooks, "ask"), filepath.Join(f.site.Hooks, "step"), filepath.Join(f.site.Hooks, "jobs")
	if f.undo {
		err := errors.Join(remove(f.site.Plugin, f, r), remove(task, f, r), remove(ask, f, r), remove(step, f, r), remove(link, f, r))
		if !f.dryRun {
			_ = os.Remove(f.site.Hooks) // only when nothing else is in it
		}
		return err
	}
	for _, x := range []struct {
		from, to string
		mode     fs.FileMode
	}{{"spank_muster.so", f.site.Plugin, 0o644}, {"task-prolog", task, 0o755}, {"ask", ask, 0o755}, {"step", step, 0o755}} {
		b, err := os.ReadFile(filepath.Join(f.built, x.from))
		if errors.Is(err, fs.ErrNotExist) {
			if _, err := os.Stat(x.to); err != nil {
				return fmt.Errorf("%w: 'make plugin' builds it where gcc and libslurm-dev are installed, for one release of Slurm; --from says where it is", err)
			}
			continue
		}
		if err == nil {
			err = replace(x.to, b, x.mode, false, f, r)
		}
		if err != nil {
			return err
		}
	}
	if to, err := os.Readlink(link); f.dryRun || err == nil && to == f.site.Jobs {
		return nil
	}
	_ = os.Remove(link)
	r.Files = append(r.Files, installedFile{Path: link, Does: "written"})
	return os.Symlink(f.site.Jobs, link)
}

func (a *app) installEnroot(f installFlags, r *installed) error {
	if _, err := os.Stat(filepath.Dir(f.enroot)); err != nil {
		return nil // no enroot, no pyxis
	}
	if f.undo {
		return remove(f.enroot, f, r)
	}
	return replace(f.enroot, []byte(f.site.Containers()), 0o644, false, f, r)
}

// installConf changes slurm.conf, and the plugstack.conf that it names.
func (a *app) installConf(f installFlags, r *installed) error {
	path := filepath.Join(f.conf, "slurm.conf")
	var text string // of slurm.conf, without ours
	whole, err := slurm.Whole(path, func(file string) ([]byte, error) {
		b, err := os.ReadFile(file)
		if file != path || err != nil {
			return b, err
		}
		if text, err = slurm.Remove(string(b)); err != nil {
			err = fmt.Errorf("%s: %w", path, err)
		}
		return []byte(text), err
	})
	if errors.Is(err, fs.ErrNotExist) && text == "" { // it, and not what it includes
		if f.conf != defaultSlurm {
			return fmt.Errorf("%w; --conf names the directory of slurm.conf", err)
		}
		if !f.undo {
			r.Notes = append(r.Notes, "there is no "+path+" here: that is all for a node that has its configuration from the controller, where this has to run too; --conf names another directory")
		}
		return nil
	}
	if err != nil {
		return err
	}
	stack := slurm.Setting(whole, "PlugStackConfig")
	if stack == "" {
		stack = filepath.Join(f.conf, "plugstack.conf")
	}
	b, err := os.ReadFile(stack)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	plugins, err := slurm.Remove(string(b))
	if err != nil {
		return fmt.Errorf("%s: %w", stack, err)
	}
	if !f.undo {
		var notes []string
		text, notes = slurm.Add(text, whole, f.site.Keys())
		r.Notes = append(r.Notes, notes...)
		plugins = slurm.AddLines(plugins, f.site.PluginLine()+"\n")
	}
	change := func(path, text string) error {
		if was := readOr(path); text == "" && len(was) > 0 && !wasEmpty(path) { // it was ours alone
			return remove(path, f, r)
		}
		return replace(path, []byte(text), 0o644, true, f, r)
	}
	// The plug-in's line is read by whatever slurm.conf says: it comes first, and goes last.
	if f.undo {
		return errors.Join(change(path, text), change(stack, plugins))
	}
	return errors.Join(change(stack, plugins), change(path, text))
}

// wasEmpty reports whether a file was there, with nothing in it, before replace changed it.
func wasEmpty(path string) bool {
	if to, err := filepath.EvalSymlinks(path); err == nil {
		path = to
	}
	copies, _ := filepath.Glob(path + beforeOurs + "*")
	return slices.ContainsFunc(copies, func(c string) bool {
		st, err := os.Stat(c)
		return err == nil && st.Size() == 0
	})
}

// beforeOurs stands between the name of a file that was changed and the time of its copy.
const beforeOurs = ".before-muster-"

func readOr(path string) []byte {
	b, _ := os.ReadFile(path)
	return b
}

// changes are the lines that go (-) and those that come (+) when a part of a text is replaced.
func changes(was, is string) string {
	a, b := strings.SplitAfter(was, "\n"), strings.SplitAfter(is, "\n")
	for len(a) > 0 && len(b) > 0 && a[0] == b[0] {
		a, b = a[1:], b[1:]
	}
	for len(a) > 0 && len(b) > 0 && a[len(a)-1] == b[len(b)-1] {
		a, b = a[:len(a)-1], b[:len(b)-1]
	}
	var out strings.Builder
	for _, part := range []struct {
		sign  string
		lines []string
	}{{"  - ", a}, {"  + ", b}} {
		for _, l := range part.lines {
			if l != "" {
				out.WriteString(part.sign + strings.TrimSuffix(l, "\n") + "\n")
			}
		}
	}
	return out.String()
}

// replace writes a file in one step, after copying what was there when backup is wanted.
func replace(path string, b []byte, mode fs.FileMode, backup bool, f installFlags, r *installed) error {
	was, err := os.ReadFile(path)
	there := err == nil
	if there && string(was) == string(b) || !there && len(b) == 0 {
		r.Files = append(r.Files, installedFile{Path: path, Does: "unchanged"})
		return nil
	}
	done := installedFile{Path: path, Does: "written"}
	if f.dryRun {
		if backup || mode == 0o755 && len(b) < 4096 { // not programs
			done.Text = changes(string(was), string(b))
		}
		r.Files = append(r.Files, done)
		return nil
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	if to, err := filepath.EvalSymlinks(path); err == nil {
		path = to // sites keep such files elsewhere
	}
	owner := [2]int{-1, -1}
	if st, err := os.Stat(path); err == nil && backup {
		mode = st.Mode().Perm()
		if sys, ok := st.Sys().(*syscall.Stat_t); ok {
			owner = [2]int{int(sys.Uid), int(sys.Gid)}
		}
		done.Backup = path + beforeOurs + time.Now().UTC().Format("20060102T150405")
		if err := os.WriteFile(done.Backup, was, mode); err != nil {
			return err
		}
	}
	tmp := path + ".muster-new"
	if err := os.WriteFile(tmp, b, mode); err != nil {
		return err
	}
	if err := errors.Join(os.Chown(tmp, owner[0], owner[1]), os.Chmod(tmp, mode), os.Rename(tmp, path)); err != nil {
		return err
	}
	r.Files = append(r.Files, done)
	return nil
}

func remove(path string, f installFlags, r *installed) error {
	if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	r.Files = append(r.Files, installedFile{Path: path, Does: "removed"})
	if f.dryRun {
		return nil
	}
	return os.Remove(path)
}
