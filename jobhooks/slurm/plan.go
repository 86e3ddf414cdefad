package slurm

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
)

// A Plan is what to add to a site's configuration.
type Plan struct {
	Conf, Plugstack string            // muster's blocks
	Launchers       map[string]string // scripts, by path
	// GuardDir, if set, needs a copy of task-prolog. A script cannot stand in for it where TaskProlog runs inside the
	// image, which may have no shell.
	GuardDir string
	// NodesFirst says that the blocks break nodes on which muster is not installed.
	NodesFirst bool
	Notes      []string
}

// Plan fits keys, a subset of s.Keys, to the configuration c, which must be without muster's blocks.
func (s Site) Plan(c Cluster, keys []Key) Plan {
	p := Plan{Plugstack: s.PluginLine() + "\n", Launchers: map[string]string{}}
	for _, k := range keys {
		have := c.Get(k.Name)
		switch {
		case strings.EqualFold(have, k.Value):
		case k.Name == "PrologFlags" && have != "":
			if missing := lacks(have, k.Value); len(missing) > 0 {
				p.note("PrologFlags=%s is already set: add %s while no jobs are running (%s)", have, strings.Join(missing, ","), k.Why)
			}
		case k.Name == "PrologEpilogTimeout" && slices.ContainsFunc(jobHooks, func(key string) bool { return c.Get(key) != "" }):
			// It would also cut short the site's own hooks, and drain their nodes.
		case k.Name == "PrologFlags", strings.HasSuffix(k.Name, "Timeout"):
			if have == "" {
				p.Conf += k.Name + "=" + k.Value + "\n"
			}
		case k.Name == "TaskProlog" && c.taskPrologBreaksPyxis():
			p.Plugstack, p.NodesFirst = "required"+strings.TrimPrefix(p.Plugstack, "optional"), true
			p.note("a TaskProlog breaks pyxis on Slurm %s, so the plug-in is 'required' instead: every node and login node needs it", c.Version)
		case k.Name != "ResumeProgram" || have != "":
			p.addHook(s, c, k)
		}
	}
	return p
}

func (p *Plan) note(format string, args ...any) {
	p.Notes = append(p.Notes, fmt.Sprintf(format, args...))
}

func (p *Plan) addHook(s Site, c Cluster, k Key) {
	own := c.Programs(k.Name)
	switch {
	case slices.Contains(own, k.Value):
	case len(own) == 0 || c.repeatable(k.Name):
		p.Conf += k.Name + "=" + p.launch(s, c, k) + "\n"
	case s.Hooks != "" && c.dropIn(k.Name) != "":
		p.Launchers[c.dropIn(k.Name)] = s.launcher(filepath.Base(k.Value))
	default:
		p.note("%s=%s is already set: end it with 'if [ -x %[3]s ]; then exec %[3]s; fi' (%s)", k.Name, own[0], k.Value, k.Why)
	}
}

// launch returns what slurm.conf names for a hook.
func (p *Plan) launch(s Site, c Cluster, k Key) string {
	hook, isGuard := filepath.Base(k.Value), k.Name == "TaskProlog"
	path := filepath.Join(s.Launchers, "muster-"+hook)
	sent := c.Configless() && !strings.HasSuffix(k.Name, "Slurmctld") // with the configuration, if its name is relative
	switch {
	case s.Launchers == "", isGuard && c.HasPyxis(), sent && (c.Version < release2311 || isGuard && c.Version < release2511):
		p.NodesFirst = true
		return k.Value
	case isGuard && c.Version < release2311:
		p.GuardDir = filepath.Join(s.Launchers, "muster")
		return filepath.Join(p.GuardDir, hook)
	}
	p.Launchers[path] = s.launcher(hook)
	if sent {
		return filepath.Base(path)
	}
	return path
}

// dropIn returns a path that the site's pattern for Prolog or Epilog matches, such as prolog.d/*, or "".
func (c Cluster) dropIn(key string) string {
	pattern := c.Get(key)
	name := strings.Replace(filepath.Base(pattern), "*", "muster-"+strings.ToLower(key), 1)
	path := filepath.Join(filepath.Dir(pattern), name)
	if key != "Prolog" && key != "Epilog" || !strings.Contains(pattern, "*") || strings.ContainsAny(path, "*?[") || c.Get("Prolog") == c.Get("Epilog") {
		return ""
	}
	return c.Path(path)
}

// LauncherFiles returns every path that a Plan for c may have used.
func (s Site) LauncherFiles(c Cluster) []string {
	paths := []string{c.dropIn("Prolog"), c.dropIn("Epilog")}
	if s.Launchers != "" {
		for _, name := range []string{"-prolog", "-epilog", "-prolog-ctld", "-epilog-ctld", "-task-prolog", "/task-prolog", "/jobs"} {
			paths = append(paths, filepath.Join(s.Launchers, "muster"+name))
		}
	}
	return slices.DeleteFunc(paths, func(p string) bool { return p == "" })
}
