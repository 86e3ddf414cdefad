package jobspec

import (
	"cmp"
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
)

// A runtimeSyntax lists the options of a container runtime that take no value.
type runtimeSyntax struct{ switches, shortSwitches string }

// parse returns the leading options, by the names that they were given with, and the words after them.
func (s runtimeSyntax) parse(args []string) (options, []string) {
	o := options{}
	for len(args) > 0 && strings.HasPrefix(args[0], "-") {
		word := args[0]
		args = args[1:]
		name, value, complete := strings.Cut(strings.TrimLeft(word, "-"), "=")
		if !strings.HasPrefix(word, "--") {
			name = strings.TrimLeft(word[1:], s.shortSwitches)
			complete = len(name) > 1
			if complete {
				name, value = name[:1], name[1:]
			}
		}
		isSwitch := name == "" || slices.Contains(strings.Fields(s.switches), name)
		if !complete && !isSwitch && len(args) > 0 && !strings.HasPrefix(args[0], "-") {
			value, args = args[0], args[1:]
		}
		o[name] = value
	}
	return o, args
}

var (
	shifterSyntax = runtimeSyntax{switches: "clearenv entrypoint verbose", shortSwitches: "Ev"}
	engineSyntax  = runtimeSyntax{shortSwitches: "Pditq", switches: `centralized-repository cfs cuda-mpi cvmfs detach glibc gpu home
		init interactive jupyter mpi nccl no-healthcheck no-hosts oom-kill-disable openmpi-pmi2 openmpi-pmix privileged publish-all
		quiet read-only replace rm scratch ssh tty`}

	charliecloudSyntax = runtimeSyntax{shortSwitches: "jqtvwW", switches: `abort-fatal ch-ssh env-no-expand home join no-home no-passwd
		private-tmp quiet seccomp set-env set-env0 unsafe verbose write write-fake`}

	// engines are the runtimes with Docker's command line, and the routes of their images.
	engines = map[string]Route{
		"docker": EachNodePulls, "nvidia-docker": EachNodePulls, "podman": EachNodePulls, "nerdctl": EachNodePulls,
		"podman-hpc": Prepared, "sarus": Prepared,
	}

	// inertVerbs of the engines neither fetch nor start an image.
	inertVerbs = strings.Fields(`exec images info inspect kill login logs migrate ps push rm rmi stop version wait`)

	// forShifter matches a script whose --image is Shifter's option and not muster's.
	forShifter = regexp.MustCompile(`(?m)^([^#\n]*[\s"'/=(])?shifter([\s"']|$)|^#SBATCH.*--(module[= ]|image[= ]"?docker:\w[\w.-]*[/:])`)
)

func shifterSource(image string) source {
	return source{ref: strings.TrimPrefix(normalizeRef(image), "docker:"), route: Prepared}
}

// shifter counts the image of a shifter command, which is by default that of the job.
func (r *scriptReader) shifter(at place, args []string) {
	o, _ := shifterSyntax.parse(args)
	ofJob := r.components[0]["image"]
	image := cmp.Or(o["image"], o["i"], ofJob)
	if ofJob != "" && image == ofJob && at.running() < r.job.Nodes {
		r.job.note("Shifter is assumed to set up the job's image on all nodes, although a command uses fewer.")
	}
	r.useIfAlone(at, "shifter", shifterSource(image))
}

// charliecloud counts the squashfs file or directory that ch-run starts. One that the script may create is only noted.
func (r *scriptReader) charliecloud(at place, args []string) {
	var s source
	_, operands := charliecloudSyntax.parse(args)
	if len(operands) > 0 && sourceOf(operands[0]).route == SharedFile && !r.handlesImages {
		file := r.file(at, operands[0])
		isLastingDir := path.IsAbs(file) && !temporaryPath.MatchString(file)
		isImage := origin.HasImageExtension(file) || isLastingDir
		isNamed := isImage && !strings.Contains(file, "$")
		if isNamed || r.exists(file) {
			s = r.trace(file)
		}
		if isNamed && !origin.HasImageExtension(file) && !r.exists(file) {
			r.job.note(fmt.Sprintf("Line %d: %.80q is assumed to be a directory on the shared file system.", at.line, file))
		}
	}
	r.useIfAlone(at, "ch-run", s)
}

// engine counts the image of a command such as "docker run".
func (r *scriptReader) engine(at place, program string, args []string) {
	if len(args) > 0 && args[0] == "rmi" {
		r.job.note(fmt.Sprintf("Line %d removes an image; pulling it again is not counted.", at.line))
	}
	if len(args) > 0 && args[0] == "load" {
		r.job.note(fmt.Sprintf("Line %d loads an image from a file; its containers are still priced as pulls from the registry.", at.line))
	}
	if len(args) > 0 && slices.Contains(inertVerbs, args[0]) {
		return
	}
	var s source
	if len(args) > 0 && slices.Contains([]string{"run", "shared-run", "pull"}, args[0]) {
		if _, operands := engineSyntax.parse(args[1:]); len(operands) > 0 && sourceOf(operands[0]).route != SharedFile {
			s = source{ref: normalizeRef(operands[0]), route: engines[program]}
		}
		if args[0] == "pull" && s.route == Prepared {
			r.migrated[s.ref] = true
			r.assumeItRuns(at, "pull")
		}
	}
	if s.route == Prepared && r.migrated[s.ref] {
		s.route = Converted
	}
	r.useIfAlone(at, program, s)
}

// A foreignUse is a use of an image by a runtime that has its own image store.
type foreignUse struct {
	at      place
	program string
	source
}

// useIfAlone counts an image at the end of the script, unless the job has different images by then. Such an image may exist only in
// its runtime's store, and failing to find it must not stop muster from preparing the others.
func (r *scriptReader) useIfAlone(at place, program string, s source) {
	r.foreign = append(r.foreign, foreignUse{at, program, s})
}

func (r *scriptReader) countForeignUses() {
	alone := len(r.job.Images) == 0
	for _, u := range r.foreign {
		counted := slices.ContainsFunc(r.job.Images, func(i Image) bool { return i.Ref == u.ref })
		wanted := alone || counted
		if wanted && u.ref != "" {
			r.use(u.at, u.source)
		} else {
			r.skipProgram(u.at, u.program)
		}
	}
}

func (r *scriptReader) skipProgram(at place, program string) {
	r.job.skip("Line %d: containers that %s starts are not counted.", at.line, program)
}
