package flux

import (
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// A Site holds the paths of an installation, which are the same on all nodes.
type Site struct {
	Muster string // the program
	Config string // its configuration; empty: the default
	Jobs   string // hooks.jobs
	Hooks  string // directory of Scripts
	Plugin string // the shell plug-in
	Flux   string // Flux's configuration directory, /etc/flux
	// Launchers makes the instance's configuration tolerate nodes that lack the hooks, instead of draining them.
	Launchers bool
}

// Ours lists every file that Files may return.
var Ours = []string{
	dropIn("prolog"), dropIn("epilog"), dropIn("housekeeping"),
	privileged + "/muster.toml", rc + "/muster.lua", system + "/muster.toml",
}

// Files returns the files to add under Flux's directory, given those that the site has (Configs), both by relative
// path. The site's own tables stay as they are; notes say what the administrator has to add to them.
//
// Flux merges its files table by table, but an array replaces the site's. The IMP does not even merge tables.
func (s Site) Files(have map[string]string) (files map[string]string, notes []string, err error) {
	conf, err := readConf(have, system)
	if err != nil {
		return nil, nil, err
	}
	imp, err := readConf(have, privileged)
	if err != nil {
		return nil, nil, err
	}
	var systemText, impText string
	if loaded, listed := conf.perilog(); !listed {
		systemText = "[job-manager]\nplugins = [ { load = \"perilog.so\" } ]\n"
	} else if !loaded {
		notes = append(notes, `add { load = "perilog.so" } to plugins of [job-manager]: it runs prologs and epilogs`)
	}
	files = map[string]string{rc + "/muster.lua": s.Rc()}
	hooks := []wiring{s.wire("prolog", conf, imp, have), s.wire("epilog", conf, imp, have), s.wire("housekeeping", conf, imp, have)}
	if hooks[0].runs && !hooks[1].runs && !hooks[2].runs { // nothing would release what the prolog mounts
		hooks[0] = wiring{notes: []string{"muster's prolog stays disabled until its epilog can run; meanwhile job shells mount and release images"}}
	}
	for _, h := range hooks {
		systemText, impText, notes = systemText+h.system, impText+h.imp, append(notes, h.notes...)
		if h.dropIn {
			files[dropIn(h.name)] = s.Scripts()[h.name]
		}
	}
	for dir, text := range map[string]string{system: systemText, privileged: impText} {
		if text != "" {
			files[dir+"/muster.toml"] = "# " + writtenBy + text
		}
	}
	return files, notes, nil
}

// A wiring is what it takes to have Flux run one of muster's hooks.
type wiring struct {
	name        string
	system, imp string // tables for the instance and for the IMP
	dropIn      bool
	runs        bool // without further work by the administrator
	notes       []string
}

func (s Site) wire(name string, conf, imp table, have map[string]string) wiring {
	w := wiring{name: name}
	script, hook, impPath := filepath.Join(s.Hooks, name), conf.in("job-manager", name), first(conf.in("exec")["imp"])
	viaIMP, run := impPath != "" && hook["command"] == nil, imp.in("run", name)
	switch {
	case viaIMP && runsAll(imp, name) && have[own(name)] == "":
		w.dropIn, w.runs = true, true
	case program(hook["command"]) == script, viaIMP && first(run["path"]) == script,
		hook != nil && strings.Contains(have[own(name)], script):
		w.runs = true
	case hook != nil:
		w.notes = append(w.notes, fmt.Sprintf("[job-manager.%s] is the site's own: call %s at the end of its script", name, script))
	case !viaIMP:
		w.runs = true
	case imp["run"] == nil:
		w.imp, w.runs = impTable(name, script, imp), true
	default: // enabling a hook that the IMP refuses would drain every node
		w.notes = append(w.notes, "the IMP reads its [run] tables from one file: put this one beside the site's, "+
			"on every node, and install again:\n"+impTable(name, script, imp))
	}
	perRank := name != "housekeeping"
	if hook != nil && perRank && hook["per-rank"] != true {
		w.notes = append(w.notes, fmt.Sprintf("add per-rank = true to [job-manager.%s]: it must run on every node of a job", name))
	}
	if hook != nil || !w.runs {
		return w
	}
	w.system = "[job-manager." + name + "]\n"
	if perRank {
		w.system += "per-rank = true\ntimeout = \"5m\"\n"
	}
	command := []string{script}
	if viaIMP {
		command = []string{impPath, "run", name} // Flux's default
	}
	if s.Launchers {
		command = s.launcher(name, command)
	}
	if s.Launchers || !viaIMP {
		w.system += "command = [ " + tomlStrings(command) + " ]\n"
	}
	return w
}

// impTable lets the users who may start jobs through the IMP run a hook as root.
func impTable(name, script string, imp table) string {
	owners := []string{"flux"}
	if users, ok := imp.in("exec")["allowed-users"].([]any); ok {
		owners = nil
		for _, u := range users {
			owners = append(owners, first(u))
		}
	}
	return fmt.Sprintf("[run.%s]\npath = %q\nallowed-users = [%s]\nallowed-environment = [ \"FLUX_*\" ]\n", name, script, tomlStrings(owners))
}

func tomlStrings(list []string) string {
	list = slices.Clone(list)
	for i, s := range list {
		list[i] = strconv.Quote(s)
	}
	return strings.Join(list, ", ")
}
