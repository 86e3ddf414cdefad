package jobspec

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// otherDirective matches the directives of PBS, LSF, Cobalt, OAR and Grid Engine.
var otherDirective = regexp.MustCompile(`(?m)^#(PBS|BSUB|COBALT|OAR|\$) +-`)

func isScript(text string) bool {
	return strings.HasPrefix(strings.TrimSpace(text), "#!") || isForOtherThanFlux(text) ||
		regexp.MustCompile(`(?m)^# *(flux|FLUX): *--?\w`).MatchString(header(text))
}

func isForOtherThanFlux(text string) bool {
	return strings.Contains("\n"+text, "\n#SBATCH") || otherDirective.MatchString(text)
}

// header returns the lines of a script that precede its first command.
func header(text string) string {
	size := 0
	for line := range strings.Lines(text) {
		if trimmed := strings.TrimSpace(line); trimmed != "" && trimmed[0] != '#' {
			break
		}
		size += len(line)
	}
	return text[:size]
}

func parseScript(text string, how reading) (*Job, error) {
	j := &Job{Kind: kindScript, usesShifter: forShifter.MatchString(text)}
	if how.takesLastChoice {
		j.note("The script chooses its image by a condition, so each variable is assumed to have its last value. For another image, name it on the command line.")
	}
	if how.takesNoOptions {
		j.note("The script is assumed to get no options, and to use its default image. For another image, name it on the command line.")
	}
	components, err := j.directives(text)
	if err != nil {
		return nil, err
	}
	ofFlux, err := j.fluxBatchOptions(text)
	if err != nil {
		return nil, err
	}
	maps.Copy(components[0], ofFlux)
	first, _, _ := strings.Cut(strings.TrimSpace(text), "\n")
	hasShebang := strings.HasPrefix(first, "#!")
	how.isZsh = hasShebang && strings.Contains(first, "zsh")
	j.script, j.reading, j.isHeterogeneous = text, how, len(components) > 1
	ownNodes, _ := components[0].nodes()
	if m := otherDirective.FindStringSubmatch(text); m != nil && ownNodes == 0 {
		j.note("#" + m[1] + " directives are not read; give --hosts and --time.")
	}
	if how.nodes > 0 {
		components[0]["nodes"] = strconv.Itoa(how.nodes)
	}
	if how.guessesNodes {
		for _, o := range components {
			o["nodes"] = cmp.Or(o["nodes"], strconv.Itoa(o.likelyNodes()))
		}
	}
	counted := true
	for _, o := range components {
		nodes, _ := o.nodes() // validated line by line
		limit, _ := o.timeLimit()
		counted = counted && nodes > 0
		j.addComponent(nodes, o)
		j.TimeLimit = max(j.TimeLimit, limit.Seconds())
		if lower, upper, _ := strings.Cut(o["nodes"], "-"); strings.ContainsAny(o["nodes"], "-,") && lower != upper {
			j.note("The node count is a range; its lower end is used.")
		}
		if o["array"] != "" {
			j.note("This is a job array; the figures are for one of its tasks.")
		}
	}
	if !counted {
		j.Nodes = 0
		hasDirectives := strings.Contains("\n"+header(text), "\n#SBATCH") || ofFlux["ntasks"] != ""
		if len(components) == 1 && hasDirectives {
			j.guessedNodes, j.guessReason = components[0].guessNodes()
		} else if hasDirectives {
			j.guessedNodes, j.guessReason = likelyNodesOf(components), fmt.Sprintf("for its components' tasks on nodes with %d CPUs", assumedCPUs)
		}
	}
	j.placeScriptsContainer(text[len(header(text)):])
	isPOSIX := strings.Contains(first, "sh") && !strings.Contains(first, "csh")
	if hasShebang && !isPOSIX {
		j.skip("The script is not for a POSIX shell; only its directives were read.")
		return j, nil
	}
	return j, newScriptReader(j, components).read(text)
}

// placeScriptsContainer counts the container in which pyxis runs a batch script on the first node only, unless steps may inherit it.
func (j *Job) placeScriptsContainer(body string) {
	startsSteps := strings.Contains(body, "srun") || slices.ContainsFunc(mpiLaunchers, func(name string) bool { return strings.Contains(body, name) })
	for i, image := range j.Images {
		switch {
		case !image.holdsScript || image.Nodes == 1:
		case startsSteps:
			j.note("The batch script's container is assumed to be started on all nodes, by the script's steps.")
		default:
			j.Images[i].Nodes = 1
			if j.Nodes > 1 {
				j.note("The batch script's container is counted on its first node only, because the script itself starts no steps.")
			}
		}
	}
}

// addComponent adds the nodes and images that a script's directives ask for.
func (j *Job) addComponent(nodes int, o options) {
	s := sourceOf(o.image())
	if j.usesShifter && o["image"] != "" {
		s = shifterSource(o["image"])
	}
	j.addGroup(nodes, append(o.mounts(), s.ref)...)
	image := j.image(s.ref)
	image.Route, image.routed = s.route, true
	image.Nodes = cmp.Or(image.Nodes, maxNodes)
	image.holdsScript = o["container-image"] != ""
	image.ReadWhole = s.route == SharedFile && image.holdsScript
	j.skipDefinitions(o)
	j.noteReadiness(o)
}

// noteReadiness notes an option that makes tasks wait for more than the mount.
func (j *Job) noteReadiness(o options) {
	if ready := o["image-ready"]; ready != "" && ready != "mounted" {
		j.note(fmt.Sprintf("The wait that --image-ready=%.20s adds is not counted: muster's rows assume that tasks start once the image is mounted.", ready))
	}
}

// skipDefinitions notes the options that take a container from another file.
func (j *Job) skipDefinitions(o options) {
	for _, name := range []string{"container", "environment", "uenv"} {
		if o[name] != "" {
			j.skip("The image that --%s=%.80s selects is not counted.", name, o[name])
		}
	}
}

// fluxBatchOptions returns the options in a script's Flux directives.
func (j *Job) fluxBatchOptions(text string) (options, error) {
	top := header(text)
	// If the script is for another scheduler, read only its header. Any later Flux directives belong to a script that it generates.
	if isForOtherThanFlux(top) {
		text = top
	}
	o, err := j.readFluxDirectives(text)
	isDirective := fluxSentinel().MatchString
	switch {
	case err != nil && !slices.ContainsFunc(strings.Split(top, "\n"), isDirective):
		// Do not fail if the header has no directive: the invalid line may just be part of a comment or here-document.
		j.skip("What looks like a directive for Flux is ignored (%v).", err)
		return nil, nil
	case errors.Is(err, errUnexpandedImage):
		j.unresolved = err
		return o, nil
	}
	return o, err
}

var errUnexpandedImage = errors.New("a directive takes an image from a file, which is not read, or from a variable, " +
	"which Flux does not expand; name the image on the command line")

// readFluxDirectives parses a script's Flux directives into options. It returns the options even if the error is errUnexpandedImage.
func (j *Job) readFluxDirectives(text string) (options, error) {
	directives, err := fluxDirectives(text)
	// Only add a note for a misplaced directive, because the script may still work if a shell runs it directly.
	if errors.Is(err, errMisplaced) {
		j.skip("'flux batch' would refuse this script (%v); the directives from there on are ignored.", err)
	} else if err != nil {
		return nil, err
	}
	f := newFluxOptions()
	for _, d := range directives {
		rest := f.read(d.words)
		if err := f.options().checkDirective(d.line, rest); err != nil {
			return nil, err
		}
	}
	o := f.options()
	if strings.Contains(o["image"]+o["image-mount"], "$") {
		return o, errUnexpandedImage
	}
	return o, nil
}

// checkDirective validates o after a directive's options have been added. The rest parameter holds the directive's remaining words.
func (o options) checkDirective(line int, rest []string) error {
	if len(rest) > 0 {
		return fmt.Errorf("line %d: %.40q is not an option", line, rest[0])
	}
	_, nodesErr := o.nodes()
	_, timeErr := o.timeLimit()
	if err := cmp.Or(nodesErr, timeErr); err != nil {
		return fmt.Errorf("line %d: %w", line, err)
	}
	return nil
}

// directives returns the options of each component of a Slurm job. Like sbatch, it stops at the first command.
func (j *Job) directives(text string) ([]options, error) {
	components, inBody := []options{{}}, false
	directive := regexp.MustCompile(`^#SBATCH(.*)`)
	word := regexp.MustCompile(`(?:"[^"]*"|'[^']*'|\S)+`)
	unquote := strings.NewReplacer(`"`, "", "'", "", `\`, "")
	for i, line := range strings.Split(text, "\n") {
		trimmed := strings.TrimSpace(line)
		inBody = inBody || trimmed != "" && trimmed[0] != '#'
		m := directive.FindStringSubmatch(trimmed)
		if m == nil {
			continue
		}
		if inBody || line[0] != '#' {
			j.note("Directives that are indented or follow the first command are ignored, as sbatch ignores them.")
			continue
		}
		var words []string
		for _, w := range word.FindAllString(m[1], -1) {
			if w[0] == '#' {
				break
			}
			words = append(words, unquote.Replace(w))
		}
		if len(words) == 1 && (words[0] == "hetjob" || words[0] == "packjob") {
			components = append(components, options{})
			continue
		}
		o := components[len(components)-1]
		rest := o.read(words)
		if err := o.checkDirective(i+1, rest); err != nil {
			return nil, err
		}
	}
	return components, nil
}
