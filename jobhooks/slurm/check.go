package slurm

import (
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

const reinstall = "run 'muster install slurm' (--dry-run shows the changes)"

// Check examines the configuration as a node sees it. runs says why a program cannot be executed, read reads a file.
func (c Cluster) Check(runs func(path string) error, read func(path string) ([]byte, error)) jobhooks.Findings {
	k := checker{Cluster: c, runs: runs, read: read}
	k.hook("Prolog", jobhooks.Warn, "no image is mounted before a job's first step", "Slurm drains this node")
	k.hook("Epilog", jobhooks.Warn, "images stay mounted after their jobs", "Slurm drains this node")
	if line := c.plugin("muster"); line == nil || line[0] != "required" {
		k.hook("TaskProlog", jobhooks.Fail, "on a node without the plug-in, tasks would run outside their image", "no task can start")
	}
	if c.Get("PrologSlurmctld") == "" {
		k.Add(jobhooks.Warn, reinstall, "slurm.conf has no PrologSlurmctld: nodes do not prefetch, and wait for invalid images")
	}
	if len(lacks(c.Get("PrologFlags"), "Alloc")) > 0 {
		k.Add(jobhooks.Warn, "add PrologFlags=Alloc,DeferBatch while no jobs are running",
			"PrologFlags has no Alloc: a node mounts a job's image only at its first step")
	}
	k.timeouts()
	k.plugstack()
	k.namespaces()
	return k.Findings
}

type checker struct {
	Cluster
	jobhooks.Findings
	runs func(path string) error
	read func(path string) ([]byte, error)
}

// hook checks that the programs of a key can run, and reports at level if none calls muster's.
func (k *checker) hook(key, level, without, broken string) {
	programs := k.Programs(key)
	if len(programs) == 0 {
		k.Add(jobhooks.Fail, reinstall, "slurm.conf has no %s: %s", key, without)
		return
	}
	var foreign []string
	best := jobhooks.Absent
	for _, path := range programs {
		if strings.ContainsAny(path, "*?[") {
			continue
		}
		if err := k.runs(path); err != nil {
			k.Add(jobhooks.Fail, reinstall, "%s: %v: %s", key, err, broken)
			continue
		}
		text, err := k.read(path)
		if reach := jobhooks.ReachesHook(text); err == nil && reach != jobhooks.Reached {
			foreign, best = append(foreign, path), max(best, reach)
		}
	}
	switch line := key + "=" + strings.Join(foreign, ","); {
	case len(foreign) < len(programs):
	case best == jobhooks.Absent:
		k.Add(level, "call muster's at its end: 'muster install slurm --dry-run' prints the line", "%s does not call muster's: %s", line, without)
	case best == jobhooks.Unreachable:
		k.Add(level, "move the call before the script's 'exit' or 'exec'", "%s never reaches its call of muster's: %s", line, without)
	case level == jobhooks.Fail:
		k.Add(jobhooks.Warn, "call muster's before every 'exit 0', and outside of conditions",
			"%s can succeed without calling muster's: then, %s", line, without)
	}
}

// minTimeout is the shortest useful timeout for hooks, in seconds.
const minTimeout = 8

func (k *checker) timeouts() {
	keys := []string{"PrologTimeout", "EpilogTimeout"}
	for i, key := range keys {
		if k.Get(key) == "" {
			keys[i] = "PrologEpilogTimeout"
		}
	}
	for _, key := range slices.Compact(keys) {
		if n, err := strconv.ParseUint(k.Get(key), 10, 16); err != nil || n == 65534 {
			k.Add(jobhooks.Warn, "set "+key+"=120, or more if the site's hooks need it", "%s is not set: a hook that hangs blocks its node", key)
		} else if n < minTimeout {
			k.Add(jobhooks.Warn, "set "+key+"=120", "%s is %d s: hooks have too little time to mount and release images", key, n)
		}
	}
}

func (k *checker) plugstack() {
	path, args := k.Plugin()
	if path == "" {
		k.Add(jobhooks.Fail, reinstall, "plugstack.conf does not name the plug-in: srun has no --image")
		return
	}
	hasTaskProlog := k.Get("TaskProlog") != ""
	if k.plugin("muster")[0] == "required" && hasTaskProlog {
		k.Add(jobhooks.Warn, "make it 'optional' and let TaskProlog guard the image",
			"the plug-in is required in plugstack.conf: where it is missing or stale, slurmd and srun do not start")
	}
	if _, err := k.read(path); err != nil {
		k.Add(jobhooks.Fail, reinstall, "the plug-in: %v", err)
	}
	if k.HasShifter() {
		k.Add(jobhooks.Fail, "remove Shifter from plugstack.conf, or run 'muster install slurm --undo'",
			"both Shifter and muster register --image, and Slurm gives it to only one")
	}
	switch {
	case !k.HasPyxis():
	case args["pyxis"] == "1":
		k.Add(jobhooks.Fail, "remove pyxis, or run 'muster install slurm --pyxis=false'", "both pyxis and muster register --container-image")
	case hasTaskProlog && k.taskPrologBreaksPyxis():
		k.Add(jobhooks.Fail, "upgrade Slurm, or remove TaskProlog and "+reinstall, "on Slurm %s, any TaskProlog makes pyxis steps fail", k.Version)
	case hasTaskProlog:
		if _, err := k.read(EnrootMounts); err != nil {
			k.Add(jobhooks.Fail, reinstall, "enroot does not mount TaskProlog into containers, so pyxis steps fail: %v", err)
		}
	}
}

var reShared = regexp.MustCompile(`(?im)^[^#\n]*\bshared\s*[:=]\s*["']?(true|yes|1)\b`)

// namespaces checks that a per-job mount namespace receives the images that are mounted after it was created.
func (k *checker) namespaces() {
	kind, file := k.namespaceFile()
	if file == "" {
		return
	}
	setting := "Shared=true"
	if filepath.Ext(file) == ".yaml" {
		setting = "shared: true"
	}
	text, _ := k.read(file)
	pluginInside := k.Version >= release2511 || k.Get("NamespaceType") != "" ||
		hasFlag(k.Get("SlurmdParameters"), "contain_spank") || hasFlag("true,yes,1", Setting(text, "EntireStepInNS"))
	if pluginInside && !reShared.Match(text) {
		k.Add(jobhooks.Fail, "set '"+setting+"' in "+file, "%s hides images that are mounted after a job has started", kind)
	}
}

// reservedMB is the memory that jobs should leave to system services.
const reservedMB = 512

// CheckMemory warns if slurm.conf gives jobs all the memory of a node that has total MB.
func CheckMemory(conf, node string, total int64) (found jobhooks.Findings) {
	var lines []string
	for l := range strings.Lines(conf) {
		l, _, _ = strings.Cut(l, "#")
		f := strings.Fields(l)
		if len(f) == 0 || !strings.HasPrefix(strings.ToLower(f[0]), "nodename=") {
			continue
		}
		list := f[0][len("nodename="):]
		if nodes, err := hostlist.Expand(list); strings.EqualFold(list, "DEFAULT") || err == nil && slices.Contains(nodes, node) {
			lines = append(lines, f[1:]...)
		}
	}
	all := []byte(strings.Join(lines, "\n"))
	most, err := strconv.ParseInt(Setting(all, "RealMemory"), 10, 64)
	if err == nil && Setting(all, "MemSpecLimit") == "" && most > total-reservedMB {
		found.Add(jobhooks.Warn, "add MemSpecLimit=1024 to the node's line in slurm.conf",
			"jobs may take all of the node's memory (RealMemory=%d of %d MB): the OOM killer may then kill jobs, the agent or a mount", most, total)
	}
	return found
}
