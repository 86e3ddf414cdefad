package jobspec

import (
	"cmp"
	"errors"
	"fmt"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer/cmdline"
)

// apptainer reads the arguments of Apptainer or Singularity, and returns those that follow the image.
func (r *scriptReader) apptainer(at place, args []string) (place, []string) {
	c, err := cmdline.Parse(args)
	switch {
	case errors.Is(err, cmdline.ErrNoImage) && strings.Contains(strings.Join(args, " "), "cache clean"):
		if len(r.job.Images) > 0 {
			clear(r.cached)
			r.job.note(fmt.Sprintf("Line %d empties Apptainer's cache; a node's further pull of the same image is not counted.", at.line))
		}
		return at, args
	case errors.Is(err, cmdline.ErrNoImage) && (len(args) == 0 || !isUnknown(args[0])): // the verb is known
		return at, args
	case err != nil && !slices.ContainsFunc(args, mayBeVerbOrImage): // the name was another program's argument
		return at, args
	case err != nil && slices.Contains([]string{"--version", "--help", "-h"}, args[len(args)-1]):
		return at, args
	}
	if err != nil || isUnknown(c.ImageArg()) { // a variable in the image's place may also hold options
		if i := slices.IndexFunc(args, looksLikeImage); i >= 0 {
			r.job.note(fmt.Sprintf("Line %d: not all of Apptainer's arguments are understood; %.80q is taken to be the image.", at.line, args[i]))
			c, err = cmdline.Command{Args: args, Verb: "exec", Image: i}, nil
		}
	}
	switch {
	case err != nil:
		r.job.unresolved = fmt.Errorf("line %d: Apptainer's arguments are not understood (%v); name the image on the command line", at.line, err)
		return at, nil
	case c.Starts():
		r.countPullsOfTasks(at, c)
		r.apptainerStart(at, c)
	case c.Verb != "inspect":
		r.countPullsOfTasks(at, c)
		r.pull(at, c)
	}
	at.container = true
	return at, args[c.Image+1:]
}

func mayBeVerbOrImage(arg string) bool {
	return slices.Contains(strings.Fields("exec run shell test instance pull build"), arg) || isUnknown(arg) || looksLikeImage(arg)
}

// countPullsOfTasks counts a pull for each task of a node, because tasks that start together all miss Apptainer's cache.
func (r *scriptReader) countPullsOfTasks(at place, c cmdline.Command) {
	arg := c.ImageArg()
	if !strings.HasPrefix(arg, "docker://") && !isDownload(arg) {
		return
	}
	ref := r.apptainerImage(at, arg)
	isKnown := slices.ContainsFunc(r.job.Images, func(i Image) bool { return i.Ref == ref })
	isPulledBefore := isKnown && r.job.image(ref).Nodes >= min(at.parts.earlier(ref)+at.running(), cmp.Or(r.job.Nodes, maxNodes))
	isInSharedCache := r.cached[ref] && !r.hasLocalCache()
	isCached := isInSharedCache || isPulledBefore
	followsSmallerStep := isKnown && !isCached && at.startsInTurn()
	if followsSmallerStep && !r.hasLocalCache() {
		r.job.note(fmt.Sprintf("Line %d is priced as a pull on each node; with a shared cache, it finds the image of an earlier step instead.", at.line))
	}
	others := r.detached[ref]
	missesCache := !isCached || len(others) > 0
	isNewJob := at.job != nil && !slices.Contains(others, at.job) && len(others) < maxIterations
	if isNewJob && missesCache { // it starts beside the task's earlier containers
		r.detached[ref] = append(others, at.job)
		isCached, followsSmallerStep = false, false
		at.tasks = cmp.Or(at.tasks, 1) * (len(others) + 1)
		switch {
		case len(others) == 0:
		case slices.ContainsFunc(r.detached[ref], func(j *shellJob) bool { return j.mayNotRun }):
			at.tasks = unknownTasks
		default:
			r.assumeItRuns(at, "container's start")
		}
	}
	if !isCached || r.coldSteps[ref] > 0 {
		r.addColdStep(at, ref)
	}
	startsInLoop := at.job != nil && at.inLoop
	switch {
	case isCached && !r.isOn(c, "disable-cache"):
	case at.tasks < 0 || startsInLoop:
		r.job.note(uncountedPulls)
	case followsSmallerStep && at.tasks <= 1: // only the step on most nodes is priced
		r.job.image(ref).PullsPerNode = 0
	case followsSmallerStep:
		r.job.image(ref).PullsPerNode = at.tasks
	case at.tasks > 1:
		image := r.job.image(ref)
		image.PullsPerNode = max(image.PullsPerNode, at.tasks)
	}
}

const uncountedPulls = "Without muster, each of a node's tasks may pull the image by itself, but not all of these pulls are counted; " +
	"the real wait can be several times as long."

// addColdStep notes if the steps that start an uncached image side by side need more nodes than the job has. Whether they then share
// nodes or wait for each other depends on their resources.
func (r *scriptReader) addColdStep(at place, ref string) {
	jobNodes := cmp.Or(r.job.Nodes, r.job.guessedNodes, 1)
	nodes := min(at.running(), jobNodes)
	var mayShareNodes bool
	switch step := at.submission; {
	case step == nil || step.isAwaited:
		mayShareNodes = r.coldSteps[ref]+nodes > jobNodes
	case step.nodes[ref] == 0: // its first container
		r.coldSteps[ref] += nodes * step.copies
		mayShareNodes = r.coldSteps[ref] > jobNodes || at.inLoop
	}
	if mayShareNodes {
		r.job.note(uncountedPulls)
	}
}

// apptainerStart counts the image of a container. Apptainer converts an image from a registry to a SIF in its cache.
func (r *scriptReader) apptainerStart(at place, c cmdline.Command) {
	arg := c.ImageArg()
	s := r.trace(r.apptainerImage(at, arg))
	s.compressed = s.compressed || strings.HasPrefix(arg, "docker://")
	_, hasOverlay := c.Value("overlay")
	if hasOverlay || slices.ContainsFunc(c.Args[:c.Image], func(arg string) bool { return strings.Contains(arg, "image-src=") }) {
		r.job.note("Overlays and image files that are bound into a container are not counted.")
	}
	if scheme, _, _ := strings.Cut(arg, ":"); s.route == Converted && slices.Contains([]string{"docker-archive", "oci-archive", "oci"}, scheme) {
		s.whole = true
		r.job.note("Each node converts the archive to a SIF; only its reading and unpacking is counted.")
	}
	if r.isOn(c, "unsquash") {
		s.whole = true
		r.job.note("With --unsquash, each container unpacks its image again; only one read per node is counted.")
	}
	if r.isOn(c, "disable-cache") && strings.Contains(arg, "://") {
		r.job.note("Without Apptainer's cache, each container pulls its image again; only the pulls of one step are counted.")
		r.use(at, s)
		return
	}
	isAlone := at.startsInTurn() && !at.hasLaterPart
	switch {
	case s.route != EachNodePulls || s.ref == "":
	case isUnknown(s.ref) && isUnknown(arg):
		s.route = SharedFile
	case !strings.Contains(arg, "://"): // a file that every node has pulled, or an archive
	case at.running() == 1 && isAlone, r.job.hasOneNode():
		s.route, r.cached[s.ref] = Converted, true
	case r.hasLocalCache():
		r.job.note("Apptainer's cache is assumed to be on each node's own disk, so every node pulls the image.")
	case r.cached[s.ref]:
		s.route = Converted
		r.job.note("Apptainer's cache is assumed to be on the shared file system, so the nodes read the image that was pulled earlier.")
	default:
		r.job.note("Apptainer's cache is assumed to be empty, so every node pulls the image.")
	}
	r.use(at, s)
}

var temporaryPath = regexp.MustCompile(`^(/tmp|/var/tmp|/dev/shm|\$(SLURM_)?TMPDIR)(/|$)`)

// hasLocalCache reports whether the script has moved Apptainer's cache to a temporary directory.
func (r *scriptReader) hasLocalCache() bool {
	return temporaryPath.MatchString(cmp.Or(slices.Concat(r.shell.vars["APPTAINER_CACHEDIR"], r.shell.vars["SINGULARITY_CACHEDIR"])...))
}

// isOn reports whether a flag, or a variable of the script, turns on a switch of Apptainer's.
func (r *scriptReader) isOn(c cmdline.Command, flag string) bool {
	variable := strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
	value, isGiven := c.Value(flag)
	if !isGiven {
		value = cmp.Or(slices.Concat(r.shell.vars["APPTAINER_"+variable], r.shell.vars["SINGULARITY_"+variable], []string{"false"})...)
	}
	on, _ := strconv.ParseBool(cmp.Or(value, "true"))
	return on
}

// pull counts the image of "apptainer pull" or "apptainer build".
func (r *scriptReader) pull(at place, c cmdline.Command) {
	if !strings.Contains(c.ImageArg(), ":") && !isUnknown(c.ImageArg()) && !isSIF(c.ImageArg()) {
		r.build(at, c)
		return
	}
	ref := r.apptainerImage(at, c.ImageArg())
	name, _ := c.Value("name")
	file := cmp.Or(c.Output, name, pulledName(c.ImageArg()))
	if dir, ok := c.Value("dir"); ok {
		file = path.Join(dir, file)
	}
	r.convert(at, ref, file)
	if !r.isOn(c, "disable-cache") {
		r.cached[ref] = at.running() == 1
	}
}

// pulledName is the file that "apptainer pull" writes by default.
func pulledName(source string) string {
	if strings.HasPrefix(source, "http://") || strings.HasPrefix(source, "https://") {
		return path.Base(source)
	}
	name, tag, _ := strings.Cut(path.Base(source), ":")
	return name + "_" + cmp.Or(tag, "latest") + ".sif"
}

// apptainerImage converts Apptainer's name of an image to muster's. It returns "" if there is nothing to count.
func (r *scriptReader) apptainerImage(at place, arg string) string {
	switch scheme, rest, _ := strings.Cut(arg, ":"); scheme {
	case "docker":
		return normalizeRef("docker://" + strings.TrimPrefix(rest, "//"))
	case "oras", "http", "https":
		return arg
	case "docker-archive", "oci-archive", "oci":
		file := r.file(at, localFile(arg))
		if _, isWritten := r.written[r.fileKey(file)]; isWritten {
			return file
		}
		return scheme + ":" + strings.TrimPrefix(rest, "//")
	case "instance": // counted where it starts
		return ""
	case "library", "shub", "docker-daemon", "ipfs":
		return scheme + "://" + strings.TrimPrefix(rest, "//")
	}
	return r.file(at, arg)
}
