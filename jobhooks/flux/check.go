package flux

import (
	"errors"
	"path/filepath"
	"regexp"
	"slices"

	"github.com/muster-hpc/muster/jobhooks"
)

const reinstall = "run 'muster install flux' on every node (--dry-run shows the changes)"

var reFile = regexp.MustCompile(`(?m)^local file = "([^"]+)"`)

// Check examines an instance's configuration. have holds its files, muster's included, by their paths under /etc/flux.
// runs says why a program cannot be executed, and read reads a file.
func Check(have map[string]string, runs func(path string) error, read func(path string) ([]byte, error)) (found jobhooks.Findings) {
	if plugin := reFile.FindStringSubmatch(have[rc+"/muster.lua"]); plugin == nil {
		found.Add(jobhooks.Fail, reinstall, "%s/muster.lua is missing: job shells on this node ignore -o muster.image", rc)
	} else if _, err := read(plugin[1]); err != nil {
		found.Add(jobhooks.Fail, reinstall, "the shell plug-in: %v: jobs with an image fail on this node", err)
	}
	conf, err := readConf(have, system)
	root, err2 := readConf(have, privileged)
	if err := errors.Join(err, err2); err != nil {
		found.Add(jobhooks.Fail, "correct the file", "%v: Flux will not start", err)
		return found
	}
	if loaded, _ := conf.perilog(); !loaded {
		found.Add(jobhooks.Fail, `add { load = "perilog.so" } to plugins of [job-manager]`, "perilog.so is not loaded: no prolog or epilog runs")
	}
	imp := first(conf.in("exec")["imp"])
	for _, h := range []struct{ name, without string }{
		{"prolog", "images are fetched only when tasks start"}, {"epilog", "images stay mounted after their jobs"},
	} {
		hook := conf.in("job-manager", h.name)
		if hook == nil {
			found.Add(jobhooks.Fail, reinstall, "there is no [job-manager.%s]: %s", h.name, h.without)
			continue
		}
		if hook["per-rank"] != true {
			found.Add(jobhooks.Fail, "add per-rank = true to [job-manager."+h.name+"]",
				"the %s runs on a job's first node only: on the others, %s", h.name, h.without)
		}
		script := program(hook["command"])
		if imp != "" && (script == "" || script == imp) {
			run := root.in("run", h.name)
			if run == nil {
				found.Add(jobhooks.Fail, reinstall, "the IMP's configuration has no [run.%s]: Flux drains this node", h.name)
				continue
			}
			if allowed, _ := run["allowed-environment"].([]any); !slices.Contains(allowed, any("FLUX_*")) {
				found.Add(jobhooks.Fail, `add allowed-environment = [ "FLUX_*" ] to [run.`+h.name+`]`,
					"the IMP does not pass the job's environment variables to the %s: %s", h.name, h.without)
			}
			script = first(run["path"])
			if runsAll(root, h.name) {
				if !scriptsCall(have, h.name) {
					found.Add(jobhooks.Fail, reinstall,
						"the %[1]s that Flux runs (system/%[1]s, or system/%[1]s.d) does not call muster's: %[2]s", h.name, h.without)
				}
				continue
			}
		}
		if !filepath.IsAbs(script) {
			continue
		}
		if err := runs(script); err != nil {
			found.Add(jobhooks.Fail, reinstall, "%s: %v", h.name, err)
		} else if own, err := read(script); err == nil && !jobhooks.Calls(own) {
			found.Add(jobhooks.Warn, "call muster's at its end: 'muster install flux --dry-run' prints the path",
				"the %s, %s, does not call muster's: %s", h.name, script, h.without)
		}
	}
	if hook := conf.in("job-manager", "housekeeping"); imp != "" && hook != nil && root["run"] != nil && root.in("run", "housekeeping") == nil {
		if script := program(hook["command"]); script == "" || script == imp {
			found.Add(jobhooks.Fail, reinstall, "the IMP's configuration has no [run.housekeeping]: housekeeping fails after every job")
		}
	}
	if imp != "" && conf.in("access")["allow-root-owner"] != true {
		found.Add(jobhooks.Warn, "add allow-root-owner = true to [access]",
			"root may not read jobspecs from Flux: nothing is mounted until its tasks start")
	}
	return found
}

// scriptsCall says whether what Flux's own wrapper runs for a hook calls ours.
func scriptsCall(have map[string]string, hook string) bool {
	if site := have[own(hook)]; site != "" {
		return jobhooks.Calls([]byte(site))
	}
	for path, text := range have {
		if filepath.Dir(path) == own(hook)+".d" && jobhooks.Calls([]byte(text)) {
			return true
		}
	}
	return false
}
