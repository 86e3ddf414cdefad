package jobspec

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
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
	unread = strings.Fields(`docker podman podman-hpc nerdctl shifter sarus enroot ch-run udocker nextflow snakemake cwltool
		miniwdl toil-cwl-runner toil-wdl-runner sbatch qsub bsub`)
	shells = strings.Fields(`sh bash dash ksh zsh`)

	startsContainer = regexp.MustCompile(`\b(apptainer|singularity)\s.*\b(exec|run|shell|start)\s|\bsrun\s.*--(container-)?image\b|\bmuster(\.image=|=\S*\{|\s+run\s)`)
	shellCommand    = regexp.MustCompile(`^-[a-z]*c[a-z]*$`)
)

// A scriptReader finds the images that a script's commands start, and reports what it cannot follow.
type scriptReader struct {
	job       *Job
	shell     *shell
	pulled    map[string]string // maps each file that the script pulls or builds to its source
	scripts   []string          // other scripts that this script runs
	named     []mention         // words that look like images, in commands that were not understood
	instances []options         // the options of each "flux batch" and "flux alloc" command
}

type mention struct {
	line uint
	ref  string
}

// A place is where a command runs.
type place struct {
	line       uint
	nodes      int         // The command runs on this many nodes; maxNodes means all nodes.
	container  bool        // The command runs in a container whose image is already counted.
	repeated   bool        // The command runs an unknown number of times.
	submission *submission // The background job that runs the command, or nil if the script waits for the command.
}

func (r *scriptReader) read(text string) error {
	err := r.shell.commands(text, func(c command) { r.command(place{line: c.line, nodes: maxNodes}, c) })
	r.adoptInstance()
	for _, m := range r.named {
		same := func(name string) bool { return path.Base(name) == path.Base(m.ref) } // perhaps seen from another directory
		counted := slices.ContainsFunc(r.job.Images, func(i Image) bool { return same(i.Ref) })
		if !counted && !slices.ContainsFunc(slices.Collect(maps.Keys(r.pulled)), same) {
			r.job.skip("Line %d names %.80q in a command that is not understood; it is not counted.", m.line, m.ref)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(r.shell.unused)) {
		if startsContainer.MatchString(r.shell.unused[name]) {
			r.job.skip("The command in $%.40s is left to another program; its container is not counted.", name)
		}
	}
	if len(r.scripts) > 0 {
		r.job.skip("Other scripts are not read, so containers that they start are not counted: %.200s.", strings.Join(r.scripts, ", "))
	}
	return err
}

// command adds the images that one command starts. Any word may be a program, because wrappers such as time, env and
// mpirun have too many options to know.
func (r *scriptReader) command(at place, c command) {
	if startsContainer.MatchString(c.input) {
		r.job.skip("Line %d: the containers in a here-document are not counted.", at.line)
	}
	at.repeated = at.repeated || c.inLoop
	words, outer := c.words, at
	if len(words) == 0 || slices.Contains(inert, words[0]) {
		if text := strings.Join(words, " "); startsContainer.MatchString(text) { // a log line, or a script that is being written
			r.mention(at, strings.Fields(text)...)
		}
		return
	}
	for isProgram, launched := true, false; len(words) > 0; {
		word, name := words[0], path.Base(words[0])
		words = words[1:]
		switch {
		case name == "flux":
			if c, submits := parseFluxCommand(words); submits {
				r.flux(at, c)
				return
			}
		case name == "muster" && !at.container:
			at, words = r.muster(at, words)
		case name == "srun", word == ":" && launched:
			o := options{}
			words = o.read(words)
			at = r.launch(outer, o)
			isProgram, launched = true, true
			continue
		case cmdline.IsProgram(word) && !strings.ContainsAny(word, " ="):
			at, words = r.apptainer(at, words)
		case isProgram && word == "eval":
			r.nested(at, strings.Join(words, " "))
			return
		case slices.Contains(shells, name) && slices.ContainsFunc(words, shellCommand.MatchString):
			words = words[slices.IndexFunc(words, shellCommand.MatchString)+1:]
			if len(words) > 0 {
				r.nested(at, words[0])
				words = words[1:]
			}
		case isProgram && !at.container && isSIF(word):
			r.use(at, r.file(at, word))
			at.container = true
		case !at.container:
			r.otherWord(at, word, isProgram)
			if isProgram && (word == "source" || word == "." || slices.Contains(shells, name)) && len(words) > 0 {
				r.otherScript(words[0])
			}
		}
		isProgram = false
	}
}

// launch adds the images named in the options of srun or of a Flux job, and returns where the launched command runs.
func (r *scriptReader) launch(at place, o options) place {
	n, _ := o.nodes() // such as $SLURM_NNODES
	at.nodes = cmp.Or(n, at.nodes)
	if image := o.image(); image != "" && image != "none" {
		r.use(at, r.imageName(at, image))
		at.container = true
	} else if word := o[unknownOption]; word != "" {
		r.job.skip("Line %d: %s is only known when the script runs; a container that it selects is not counted.", at.line, describe(word))
	}
	for _, ref := range o.mounts() {
		if strings.HasPrefix(ref, ".") {
			ref = r.file(at, ref)
		}
		if strings.Contains(ref, "$") {
			r.job.skip("Line %d: what the job mounts is only known when the script runs; it is not counted.", at.line)
		} else {
			r.use(at, ref)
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

// apptainer reads the arguments of Apptainer or Singularity, and returns those that follow the image.
func (r *scriptReader) apptainer(at place, args []string) (place, []string) {
	c, err := cmdline.Parse(args)
	switch {
	case errors.Is(err, cmdline.ErrNoImage) && (len(args) == 0 || !isUnknown(args[0])): // the verb is known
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
		r.use(at, r.apptainerImage(at, c.ImageArg()))
	case c.Verb != "inspect":
		r.pull(at, c)
	}
	at.container = true
	return at, args[c.Image+1:]
}

// pull counts an image that the script converts on one node, and lets the file stand for it from then on.
func (r *scriptReader) pull(at place, c cmdline.Command) {
	if !strings.Contains(c.ImageArg(), ":") && !isUnknown(c.ImageArg()) {
		r.job.skip("Line %d: what building from %.80q downloads is not counted.", at.line, c.ImageArg())
		return
	}
	source := r.apptainerImage(at, c.ImageArg())
	at.nodes = 1
	r.use(at, source)
	name, _ := c.Value("name")
	file := cmp.Or(c.Output, name, pulledName(c.ImageArg()))
	if dir, ok := c.Value("dir"); ok {
		file = path.Join(dir, file)
	}
	r.pulled[r.file(at, file)] = source
}

// pulledName is the file that "apptainer pull" writes by default.
func pulledName(source string) string {
	if strings.HasPrefix(source, "http") {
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
		return scheme + ":" + strings.TrimPrefix(rest, "//")
	case "instance": // counted where it starts
		return ""
	case "library", "shub", "docker-daemon", "ipfs":
		r.job.unresolved = fmt.Errorf("line %d: muster cannot read %.80q; pull it and name the file on the command line", at.line, arg)
		return ""
	}
	return r.file(at, arg)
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

func (r *scriptReader) use(at place, ref string) {
	bare := strings.TrimPrefix(ref, "./")
	ref = cmp.Or(r.pulled[bare], r.pulled["./"+bare], ref)
	if strings.Contains(ref, "$") {
		ref = strings.ReplaceAll(ref, unknown, "…")
		r.job.unresolved = fmt.Errorf("line %d: the image %.80q is only known when the script runs; "+
			"set the variable in the environment or name the image on the command line", at.line, ref)
		return
	}
	image := r.job.image(ref)
	if at.submission != nil {
		image.Nodes += at.submission.add(ref, at.nodes)
	}
	image.Nodes = max(image.Nodes, at.nodes)
}

// nested reads the argument of "bash -c" or eval.
func (r *scriptReader) nested(at place, text string) {
	if at.container {
		return
	}
	outer := r.shell
	r.shell = outer.child()
	defer func() { r.shell = outer }()
	if err := r.shell.commands(text, func(c command) { r.command(at, c) }); err != nil {
		r.job.skip("Line %d: a command in quotes is not understood; containers that it starts are not counted.", at.line)
	}
}

// otherWord reports a word outside any container that may start one.
func (r *scriptReader) otherWord(at place, word string, isProgram bool) {
	switch {
	case slices.Contains(unread, word) || isProgram && slices.Contains(unread, path.Base(word)):
		r.job.skip("Line %d: containers that %s starts are not counted.", at.line, path.Base(word))
	case startsContainer.MatchString(word):
		r.job.skip("Line %d: a command in quotes is not understood; containers that it starts are not counted.", at.line)
	case isProgram && isUnknown(word):
		r.job.skip("Line %d: %s is only known when the script runs; a container that it starts is not counted.", at.line, describe(word))
	case looksLikeImage(word):
		r.mention(at, word)
	case strings.HasSuffix(word, ".sh"):
		r.otherScript(word)
	}
}

// mention remembers the words that look like images. Those that no other command starts are reported.
func (r *scriptReader) mention(at place, words ...string) {
	for _, word := range words {
		if looksLikeImage(word) && len(r.named) < maxImages {
			r.named = append(r.named, mention{at.line, normalizeRef(word)})
		}
	}
}

func (r *scriptReader) otherScript(name string) {
	const most = 20
	if len(r.scripts) < most && !strings.HasPrefix(name, "-") && !slices.Contains(r.scripts, path.Base(name)) {
		r.scripts = append(r.scripts, path.Base(name))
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

func looksLikeImage(word string) bool {
	return strings.HasPrefix(word, "docker://") || strings.HasPrefix(word, "oras://") || isSIF(word)
}
