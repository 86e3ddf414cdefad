package jobspec

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// options are the options of a directive or launcher, by long name.
type options map[string]string

var longNames = map[byte]string{'N': "nodes", 'n': "ntasks", 't': "time", 'w': "nodelist", 'a': "array", 'D': "chdir", 'c': "cpus-per-task", 'r': "relative", 'x': "exclude"}

// unknownOption is the key of a variable without a known value that stands among the options.
const unknownOption = "$"

// switches lists the long options of srun, sbatch and pyxis that do not take the next word as their value. Options that begin with "no-"
// are treated the same way.
var switches = strings.Fields(`compress container-entrypoint container-entrypoint-log container-mount-home
	container-readonly container-remap-root container-writable contiguous disable-status exact exclusive
	external-launcher hold immediate kill-on-bad-exit label multi-prog nice overcommit overlap oversubscribe
	preserve-env propagate pty quiet quit-on-interrupt requeue spread-job test-only unbuffered use-min-nodes verbose x11`)

const shortSwitches = "EHIKkOQXZlsuv"

// read consumes leading options and returns the command that follows.
func (o options) read(words []string) []string {
	for len(words) > 0 && len(words[0]) > 1 && strings.IndexAny(words[0], "-$") == 0 {
		word := words[0]
		words = words[1:]
		if word == "--" {
			break
		}
		if word[0] == '$' {
			if !isUnknown(word) { // a path, and so the command
				return append([]string{word}, words...)
			}
			o[unknownOption] = word
			continue
		}
		name, value, complete := strings.Cut(word[2:], "=")
		if word[1] != '-' {
			short := strings.TrimLeft(word[1:], shortSwitches)
			if short == "" || short[0] <= '9' {
				continue
			}
			name, value, complete = longNames[short[0]], short[1:], len(short) > 1
		}
		isSwitch := slices.Contains(switches, name) || strings.HasPrefix(name, "no-")
		if !complete && !isSwitch && len(words) > 0 && !strings.HasPrefix(words[0], "-") {
			value, words = words[0], words[1:]
		}
		if name == "tasks" || name == "tasks-per-node" {
			name = "n" + name
		}
		if name == "image-mount" { // a list that accumulates
			value = o[name] + "," + value
		}
		o[name] = value
	}
	return words
}

// startsNothing reports whether srun would only print something.
func (o options) startsNothing() bool {
	return slices.ContainsFunc([]string{"test-only", "help", "usage", "version"}, func(name string) bool { _, ok := o[name]; return ok })
}

func (o options) image() string {
	return normalizeRef(cmp.Or(o["image"], o["container-image"], jobhooks.CommentImage(o["comment"])))
}

// mounts returns the images and directories that are mounted in the container.
func (o options) mounts() (refs []string) {
	for mount := range strings.SplitSeq(o["image-mount"], ",") {
		if i := strings.LastIndex(mount, ":/"); i > 0 {
			refs = append(refs, normalizeRef(mount[:i]))
		}
	}
	return refs
}

// normalizeRef turns enroot's [docker://][USER@]REGISTRY#IMAGE into an ordinary reference, where there is one.
func normalizeRef(ref string) string {
	ref = strings.TrimPrefix(ref, "docker://")
	registry, image, ok := strings.Cut(ref, "#")
	if registry = registry[strings.LastIndexByte(registry, '@')+1:]; ok && strings.ContainsAny(registry, ".:") {
		return registry + "/" + image
	}
	return ref
}

// nodes is 0 where the count depends on the cluster. Of a range it is the lower end.
func (o options) nodes() (int, error) {
	number := func(name string) (int, error) {
		text, _, _ := strings.Cut(strings.ReplaceAll(strings.ToLower(o[name]), ",", "-"), "-")
		text, kilo := strings.CutSuffix(text, "k")
		n, err := strconv.Atoi(text)
		if err != nil || n < 1 || n > maxNodes {
			return 0, fmt.Errorf("--%s is %.40q, not a number from 1 to %d", name, o[name], maxNodes)
		}
		if kilo {
			n *= 1024
		}
		return n, nil
	}
	if _, ok := o["nodes"]; ok {
		return number("nodes")
	}
	switch {
	case o["ntasks"] != "" && o["ntasks-per-node"] != "":
		tasks, err1 := number("ntasks")
		each, err2 := number("ntasks-per-node")
		return (tasks + each - 1) / max(each, 1), cmp.Or(err1, err2)
	case o["ntasks"] == "1":
		return 1, nil
	case strings.Contains(o["nodelist"], "$"):
		return 0, fmt.Errorf("--nodelist is %.40q, not a list of nodes", o["nodelist"])
	case o["nodelist"] != "" && !strings.Contains(o["nodelist"], "/"):
		hosts, err := hostlist.ExpandAll(o["nodelist"])
		return len(hosts), err
	}
	return 0, nil
}

// timeLimit reads Slurm's M, M:S, H:M:S, D-H, D-H:M and D-H:M:S, and Flux's durations.
func (o options) timeLimit() (time.Duration, error) {
	text := cmp.Or(o["time"], o["time-limit"])
	switch colons := strings.Count(text, ":"); {
	case slices.Contains([]string{"", "-1", "inf", "infinite", "infinity", "unlimited"}, strings.ToLower(text)):
		return 0, nil
	case strings.Contains(text, "-") && colons < 2:
		text += strings.Repeat(":0", 2-colons)
	case colons == 1:
		text = "0:" + text
	}
	return units.ParseDuration(text, time.Minute)
}
