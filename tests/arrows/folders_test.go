package arrows

import (
	"slices"
	"strings"
	"testing"
)

// folders gives, for each folder, its children from the top down. Whatever is in a child may import only from those on
// later lines. "." is the folder's own package.
var folders = map[string][]string{
	"agent/internal": {
		"daemon",
		"client swarm",
		"index",
		"source",
		"memo",
		"mmap policy procuse slots stagecap statefile",
	},
	"agent/internal/daemon": {"containerd", "jobmount", "connlimit monitor mounts pullthrough"},
	"agent/internal/swarm": {
		".",
		"indexer",
		"transfer",
		"resolve",
		"catalog nodetest",
		"authz history ranges",
		"backoff blob cluster",
		"budget progress",
		"telemetry wiretest",
	},
	"agent/internal/index":  {"reuse", "layerindex published"},
	"agent/internal/source": {"dirimage filecache", "imagefile userfile"},

	"agent/image/internal":   {"rootfs runtimefiles"},
	"agent/origin/internal":  {"credentials registriesconf", "conffile"},
	"agent/runtime/internal": {"cuda ldcache"},

	"cmd/muster/internal":            {"kubernetes tools wrapper", "analyze", "admin", "scheduler", "open", "config", "container", "account launch lifecycle procs scratch userindex", "cli"},
	"cmd/muster/internal/tools":      {"cache demo sociv2 ztocfile"},
	"cmd/muster/internal/kubernetes": {"node", "host issuer", "api"},
	"cmd/muster/internal/analyze":    {"study", "plan preflight reports similarity", "estimate", "jobspec synthetic topology"},
	"cmd/muster/internal/admin":      {"doctor setup", "install", "containerd enroll service"},
	"cmd/muster/internal/scheduler":  {"importer prolog step", "controller", "queue", "job", "hook"},
	"cmd/muster/internal/open":       {".", "jobswarm"},
	"cmd/muster/internal/config":     {"credprovider registries", "."},
	"cmd/muster/internal/container":  {"apptainer", ".", "dialect", "entry jobopts save shareddirs"},
	"cmd/muster/internal/cli":        {"units", "input render"},
}

// childOf returns the child of a folder that contains a package, or "" if the package is elsewhere.
func childOf(folder, path string) string {
	if path == folder {
		return "."
	}
	below, ok := strings.CutPrefix(path, folder+"/")
	if !ok {
		return ""
	}
	child, _, _ := strings.Cut(below, "/")
	return child
}

func TestImportsPointDown(t *testing.T) {
	for _, p := range list(t) {
		for folder, lines := range folders {
			line := func(child string) int {
				return slices.IndexFunc(lines, func(l string) bool { return slices.Contains(strings.Fields(l), child) })
			}
			from := childOf(folder, p.ImportPath)
			if from == "" {
				continue
			}
			if line(from) < 0 {
				t.Errorf("the rule for %s does not name %s", folder, from)
			}
			for _, i := range p.Imports {
				if to := childOf(folder, strings.TrimPrefix(i, module)); to != "" && to != from && line(to) <= line(from) {
					t.Errorf("%s imports %s, but in %s, %s is not below %s", p.ImportPath, i, folder, to, from)
				}
			}
		}
	}
}
