package flux

import (
	"fmt"
	"maps"
	"path/filepath"
	"slices"

	"github.com/pelletier/go-toml/v2"

	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// A table is one of a configuration, parsed.
type table map[string]any

// Where configuration is, beneath Flux's directory.
const (
	system     = "system/conf.d"
	privileged = "imp/conf.d"
	rc         = "shell/lua.d"
)

// Configs are the files beneath Flux's directory that Files and Check want to know, as patterns.
var Configs = []string{
	system + "/*.toml", privileged + "/*.toml", rc + "/*.lua",
	"system/prolog", "system/epilog", "system/housekeeping", "system/prolog.d/*", "system/epilog.d/*", "system/housekeeping.d/*",
}

// own is the script that a site may have for a hook, and dropIn ours among several: where there is the one, Flux runs none of the others.
func own(hook string) string    { return "system/" + hook }
func dropIn(hook string) string { return "system/" + hook + ".d/muster" }

// runsAll says whether the IMP runs for a hook what Flux brings for it (flux-run-prolog): that runs all scripts of a directory.
func runsAll(imp table, hook string) bool {
	return filepath.Base(first(imp.in("run", hook)["path"])) == "flux-run-"+hook
}

// readConf is what a program makes of the files in one directory; have are files by their paths beneath Flux's. Of a key that several have, the last file's
// counts. Flux makes one of tables that have the same name, at any depth; the IMP takes the last one for all.
func readConf(have map[string]string, dir string) (table, error) {
	all := table{}
	for _, path := range slices.Sorted(maps.Keys(have)) {
		if filepath.Dir(path) != dir {
			continue
		}
		var t table
		if err := toml.Unmarshal([]byte(have[path]), &t); err != nil {
			return all, fmt.Errorf("%s: %w", path, err)
		}
		if dir == privileged {
			maps.Copy(all, t)
		} else {
			merge(all, t)
		}
	}
	return all, nil
}

func merge(into, from map[string]any) {
	for k, v := range from {
		below, isTable := v.(map[string]any)
		if was, ok := into[k].(map[string]any); ok && isTable {
			merge(was, below)
		} else {
			into[k] = v
		}
	}
}

// in is the table of that name in another; nil when there is none.
func (t table) in(names ...string) table {
	for _, n := range names {
		below, ok := t[n].(map[string]any)
		if !ok {
			return nil
		}
		t = below
	}
	return t
}

// perilog says whether the job manager loads what runs prologs and epilogs, and whether it has a list of plug-ins at all.
func (t table) perilog() (loaded, listed bool) {
	plugins, listed := t.in("job-manager")["plugins"]
	list, _ := plugins.([]any)
	for _, p := range list {
		p, _ := p.(map[string]any)
		file, _ := p["load"].(string)
		loaded = loaded || filepath.Base(file) == "perilog.so"
	}
	return loaded, listed
}

// first is the program of a command, which is a string or a list.
func first(command any) string {
	if list, ok := command.([]any); ok && len(list) > 0 {
		command = list[0]
	}
	s, _ := command.(string)
	return s
}

// Leader returns the host of rank 0 according to the files of a system instance (Configs), or "".
func Leader(have map[string]string) string {
	conf, _ := readConf(have, system)
	hosts, _ := conf.in("bootstrap")["hosts"].([]any)
	if len(hosts) == 0 {
		return ""
	}
	entry, _ := hosts[0].(map[string]any)
	if names, err := hostlist.ExpandAll(first(entry["host"])); err == nil && len(names) > 0 {
		return names[0]
	}
	return ""
}
