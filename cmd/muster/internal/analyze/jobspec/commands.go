package jobspec

import (
	"cmp"
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer/cmdline"
)

var (
	// inert programs never run their arguments.
	inert = strings.Fields(`echo printf module ml spack which type test [ ls cd pushd mkdir rm chmod grep export`)
	// unread programs start containers in ways that this package does not follow.
	unread = strings.Fields(`shifterimg ch-image ch-convert ch-tar2dir cotainr udocker nextflow snakemake cwltool cromwell caper toil
		miniwdl toil-cwl-runner toil-wdl-runner sbatch qsub bsub`)
	copiers     = strings.Fields(`cp mv ln rsync sbcast`)
	downloaders = strings.Fields(`wget curl aws gsutil gcloud azcopy rclone s5cmd scp`)
	unpackers   = strings.Fields(`tar unzip unsquashfs`)
	// quotingPrograms run a command that is given as one word.
	quotingPrograms = strings.Fields(`ssh pdsh clush parallel`)
	shells          = strings.Fields(`sh bash dash ksh zsh`)

	startsContainer = regexp.MustCompile(`\b(apptainer|singularity)\s.*\b(exec|run|shell|start)\s|\b(docker|podman(-hpc)?|enroot)\s+(run|start)\s|\bch-run\s|\bsrun\s.*--(container-)?image\b|\bmuster(\.image=|=\S*\{|\s+run\s)`)
	shellCommand    = regexp.MustCompile(`^-[a-z]*c[a-z]*$`)
)

// A scriptReader finds the images that a script's commands start, and reports what it cannot follow.
type scriptReader struct {
	job          *Job
	shell        *shell
	inGroups     map[groupUse]int       // the nodes that steps have needed an image on
	components   []options              // the directives of each component of the job
	written      map[string]source      // the files that the script pulls, builds or copies, by fileKey; pulled ones also by base name
	containers   map[string]source      // enroot's containers, by name
	detached     map[string][]*shellJob // by image, the background jobs that have started it since the last wait
	coldSteps    map[string]int         // by image, the nodes of the steps since then that may have missed Apptainer's cache
	cached       map[string]bool        // the images that one node has pulled into Apptainer's cache
	migrated     map[string]bool        // likewise, into the shared storage of another runtime
	searched     map[string]bool        // the words that have been looked up as scripts, with their directories
	selections   map[string]bool        // the nodes that steps have asked for by name
	inBackground map[string]int         // by image, the nodes of the steps that the script has not waited for yet
	foreign      []foreignUse
	scripts      []string  // other scripts that this script runs
	named        []mention // words that look like images, in commands that were not understood
	instances    []options // the options of each "flux batch" and "flux alloc" command
	largestStep  int       // the most nodes that a step or a Flux job has asked for; maxNodes if one has not said

	handlesImages bool // a program that is not followed may create or unpack images
}

func newScriptReader(j *Job, components []options) *scriptReader {
	sh := newShell(j.reading, components[0]["chdir"])
	if j.Nodes > 0 {
		nodes := []string{fmt.Sprint(j.Nodes)}
		sh.vars["SLURM_NNODES"], sh.vars["SLURM_JOB_NUM_NODES"] = nodes, nodes
	}
	return &scriptReader{
		job: j, shell: sh, components: components, inBackground: map[string]int{}, inGroups: map[groupUse]int{},
		detached: map[string][]*shellJob{}, coldSteps: map[string]int{}, migrated: map[string]bool{},
		written: map[string]source{}, containers: map[string]source{}, cached: map[string]bool{}, selections: map[string]bool{},
		searched: map[string]bool{},
	}
}

func (r *scriptReader) read(text string) error {
	err := r.shell.commands(text, func(c command) { r.command(place{line: c.line, nodes: maxNodes}, c) })
	r.adoptInstance()
	r.countForeignUses()
	r.assumeNamedSIF()
	r.guessNodesFromSteps(text)
	r.noteUnfollowed()
	for _, image := range r.job.Images {
		if image.isPulled && !image.isStarted {
			r.job.note(fmt.Sprintf("The script pulls %.80q, but no command is seen to start it; one start is assumed where it is pulled.", image.Ref))
		}
	}
	return err
}

// command adds the images that one command starts.
func (r *scriptReader) command(at place, c command) {
	if startsContainer.MatchString(c.input) {
		r.job.skip("Line %d: the containers in a here-document are not counted.", at.line)
	}
	at = at.within(c.flow)
	words := c.words
	if len(words) == 0 || slices.Contains(inert, words[0]) {
		r.printed(at, c)
		return
	}
	r.followPause(at, words[0])
	if at.conditional && !at.inLoop && len(r.job.Images) > 0 {
		switch words[0] {
		case "break":
			r.job.note(fmt.Sprintf("Line %d: the loop is assumed to run to its end.", at.line))
		case "continue":
			r.job.note(fmt.Sprintf("Line %d: the loop is assumed to skip nothing.", at.line))
		}
	}
	r.programs(at, at, words)
}

// followPause notes what a program of the script does to the jobs and steps in the background.
func (r *scriptReader) followPause(at place, program string) {
	switch {
	case program == "wait":
		mayBeSkipped := at.conditional || at.inLoop
		if mayBeSkipped && len(r.detached)+len(r.coldSteps) > 0 {
			r.job.note(fmt.Sprintf("Line %d: the script is assumed to wait here each time, so later containers do not start beside earlier ones.", at.line))
		}
		clear(r.inBackground)
		for ref, jobs := range r.detached {
			r.detached[ref] = slices.DeleteFunc(jobs, func(j *shellJob) bool { return j.owner == r.shell })
			if len(r.detached[ref]) == 0 {
				delete(r.detached, ref)
			}
		}
		if !at.launched && !at.background {
			clear(r.coldSteps)
		}
	case program == "sleep" && !at.background: // as in a loop that limits the number of jobs
		for _, jobs := range r.detached {
			jobs[len(jobs)-1].mayNotRun = true
		}
	}
}

// programs adds the images that some words start at a place. outer is the place of the whole command. Any word may be a program,
// because wrappers such as time, env and mpirun have too many options to know.
func (r *scriptReader) programs(at, outer place, words []string) {
	for isProgram, takesQuoted := true, false; len(words) > 0; {
		word, name := words[0], path.Base(words[0])
		words = words[1:]
		_, isEngine := engines[name]
		mayBeProgram := !at.container && (isProgram || word == name)
		switch {
		case isProgram && slices.Contains(inert, word):
			return
		case isProgram && !at.container && slices.Contains(copiers, name):
			r.copy(at, name, words)
			return
		case isProgram && slices.Contains(downloaders, name) && slices.ContainsFunc(words, origin.HasImageExtension):
			r.job.skip("Line %d: the transfer of an image by %s is not counted.", at.line, name)
			return
		case isProgram && !at.container && at.launched && slices.Contains(unpackers, name):
			r.job.note(fmt.Sprintf("Line %d: if %s unpacks an image, that is not counted.", at.line, name))
			r.mention(at, words...)
			r.handlesImages = true
			return
		case mayBeProgram && name == "enroot":
			r.enroot(at, words)
			return
		case mayBeProgram && name == "skopeo":
			r.skopeo(at, words)
			return
		case mayBeProgram && name == "shifter":
			r.shifter(at, words)
			return
		case mayBeProgram && name == "ch-run":
			r.charliecloud(at, words)
			return
		case mayBeProgram && isEngine:
			r.engine(at, name, words)
			return
		case at.container && !at.launched && r.job.Nodes > 1 && slices.Contains(mpiLaunchers, name):
			r.job.skip("Line %d: containers that %s starts on other nodes are not counted.", at.line, name)
		case name == "flux":
			c, submits := parseFluxCommand(words)
			if submits {
				r.flux(at, c)
				return
			}
			if c.verb == "exec" && !c.outside {
				at.job = nil
				at, words = fluxExec(at, c.args)
				isProgram = true
				continue
			}
		case name == "muster" && !at.container:
			at, words = r.muster(at, words)
		case name == "srun":
			outer.flow = at.flow // parallel and xargs repeat the step
			r.srun(outer, words)
			return
		case cmdline.IsProgram(word) && !strings.ContainsAny(word, " ="):
			at, words = r.apptainer(at, words)
		case isProgram && word == "eval":
			if !at.container {
				r.shell.spend(maxWord) // limits the nesting
				r.eval(at, strings.Join(words, " "), flow{conditional: at.conditional})
			}
			return
		case slices.Contains(shells, name) && slices.ContainsFunc(words, shellCommand.MatchString):
			words = words[slices.IndexFunc(words, shellCommand.MatchString)+1:]
			if len(words) > 0 {
				r.nested(at, words[0])
				words = words[1:]
			}
		case takesQuoted && !at.container && strings.Contains(word, " ") && namesRuntime.MatchString(word):
			r.nested(at, word)
		case isProgram && !at.container && isSIF(word):
			r.use(at, r.trace(r.file(at, word)))
			at.container = true
		case !at.container:
			r.otherWord(at, word, isProgram)
			takesQuoted = takesQuoted || slices.Contains(quotingPrograms, name)
			if isProgram || slices.Contains(quotingPrograms, name) || name == "xargs" || slices.Contains(mpiLaunchers, name) {
				at = r.behind(at, name, words)
			}
			if isProgram && (word == "source" || word == "." || slices.Contains(shells, name)) && len(words) > 0 {
				r.otherScript(words[0])
			}
		}
		isProgram = false
	}
}

// srun adds the images of a step. Its parts, as in 'srun A : B', start together.
func (r *scriptReader) srun(outer place, words []string) {
	var previous options
	inParts := outer.piped
	if inParts == nil {
		inParts = map[string]int{}
	}
	for part := 0; len(words) > 0; part++ {
		own := words
		words = nil
		if i := slices.Index(own, ":"); i >= 0 {
			own, words = own[:i], own[i+1:]
		}
		o := options{}
		own = o.read(own)
		if part > 0 {
			r.continuePart(o, previous, part)
		}
		if o.startsNothing() {
			return
		}
		r.addPyxisDefaults(o)
		r.takeMostNodes(o)
		at := r.step(outer, o)
		at.parts = partNodes{all: inParts, current: map[string]int{}}
		at.hasEarlierPart, at.hasLaterPart = part > 0, len(words) > 0
		at = r.launch(at, r.withoutImpliedNodes(o))
		at.tasks = r.tasksPerNode(at, o)
		r.programs(at, outer, own)
		previous = o
	}
}

// launch adds the images named in the options of srun or of a Flux job, and returns where the launched command runs.
func (r *scriptReader) launch(at place, o options) place {
	n, err := o.nodes()
	if err != nil {
		n, at.assumption = 0, "the number of nodes is only known when the script runs; all are assumed"
	}
	r.largestStep = max(r.largestStep, cmp.Or(n, maxNodes))
	at.nodes, at.launched, at.job = cmp.Or(n, at.nodes), true, nil
	r.job.skipDefinitions(o)
	r.job.noteReadiness(o)
	if _, readsFile := o["multi-prog"]; readsFile {
		r.job.skip("Line %d: the file of --multi-prog is not read, so containers that it starts are not counted.", at.line)
	}
	switch image := o.image(); {
	case o["image"] == "" && o["container-image"]+o["container-name"] != "":
		r.pyxis(at, o)
		at.container = true
	case image != "" && r.job.usesShifter:
		r.use(at, shifterSource(image))
		at.container = true
	case image != "" && image != "none":
		r.use(at, r.trace(r.imageName(at, image)))
		at.container = true
	case o[unknownOption] != "":
		r.job.skip("Line %d: %s is only known when the script runs; a container that it selects is not counted.", at.line, describe(o[unknownOption]))
	}
	for _, ref := range o.mounts() {
		if strings.HasPrefix(ref, ".") {
			ref = r.file(at, ref)
		}
		if strings.Contains(ref, "$") {
			r.job.skip("Line %d: what the job mounts is only known when the script runs; it is not counted.", at.line)
		} else {
			r.use(at, r.trace(ref))
		}
	}
	return at
}

// imageName resolves the path of an image file or directory against the script's working directory.
func (r *scriptReader) imageName(at place, image string) string {
	if strings.HasPrefix(image, ".") || origin.HasImageExtension(image) && !strings.Contains(image, ":") {
		return r.file(at, image)
	}
	return image
}

// file returns the name of an image file, as seen from the directory in which the job is submitted.
func (r *scriptReader) file(at place, name string) string {
	switch dir := r.shell.dir; {
	case path.IsAbs(name) || strings.IndexAny(name, "~$") == 0:
		return name
	case strings.Contains(dir, "$"):
		r.job.note(fmt.Sprintf("Line %d: the working directory is only known when the script runs; %.80q is looked for in this one.", at.line, name))
	case dir != "":
		name = path.Join(dir, name)
	}
	if strings.IndexAny(name, "./~") != 0 && (strings.Contains(name, "/") || !origin.HasImageExtension(name)) {
		return "./" + name // never a name in a registry
	}
	return name
}

// nested reads the argument of "bash -c".
func (r *scriptReader) nested(at place, text string) {
	if at.container {
		return
	}
	outer := r.shell
	r.shell = outer.child()
	defer func() { r.shell = outer }()
	if at.launched && at.job == nil && !r.job.hasOneNode() { // the shell may be on another node
		defer func(jobs map[string][]*shellJob) { r.detached = jobs }(r.detached)
		r.detached = map[string][]*shellJob{}
	}
	r.eval(at, text, flow{})
}

// eval reads commands in the current shell, which f reaches.
func (r *scriptReader) eval(at place, text string, f flow) {
	if err := r.shell.commandsIn(f, text, func(c command) { r.command(at, c) }); err != nil {
		r.job.skip("Line %d: a command in quotes is not understood; containers that it starts are not counted.", at.line)
	}
}

// isUnknown reports whether a word is nothing but a variable or a substitution without a known value.
func isUnknown(word string) bool {
	return strings.HasPrefix(word, "$") && !strings.ContainsAny(word, "/.:")
}

func describe(unknownWord string) string {
	if strings.HasPrefix(unknownWord, unknown) {
		return "an expansion"
	}
	return fmt.Sprintf("%.40s", unknownWord)
}

func isSIF(word string) bool {
	return strings.HasSuffix(word, ".sif") || strings.HasSuffix(word, ".simg")
}
