package jobspec

import (
	"cmp"
	"fmt"
	"path"
	"strings"
)

var enrootSyntax = runtimeSyntax{switches: "force root rw", shortSwitches: "frw"}

// enroot follows an image through enroot's import, create and start.
func (r *scriptReader) enroot(at place, args []string) {
	if len(args) == 0 {
		return
	}
	o, operands := enrootSyntax.parse(args[1:])
	if len(operands) == 0 {
		return
	}
	switch name := operands[0]; args[0] {
	case "import":
		r.enrootImport(at, name, cmp.Or(o["o"], o["output"]))
	case "create":
		s := r.trace(r.file(at, name))
		s.whole = true
		r.assumeItRuns(at, "creation of the container")
		r.containers[cmp.Or(o["n"], o["name"], strings.TrimSuffix(path.Base(name), ".sqsh"))] = s
		r.useIfAlone(at, "enroot", s)
	case "start":
		s, created := r.containers[name]
		if !created && sourceOf(name).route == SharedFile {
			s = r.trace(r.file(at, name))
		}
		r.useIfAlone(at, "enroot", s)
	case "list", "remove", "exec", "export":
	default:
		r.skipProgram(at, "enroot")
	}
}

func (r *scriptReader) enrootImport(at place, uri, file string) {
	name, fromRegistry := strings.CutPrefix(uri, "docker://")
	if !fromRegistry || strings.Contains(normalizeRef(uri), "$") {
		r.job.skip("Line %d: importing %.80q is not counted, because it is not a known image in a registry.", at.line, uri)
		return
	}
	if file == "" {
		file = strings.NewReplacer("/", "+", ":", "+").Replace(name[strings.IndexByte(name, '#')+1:]) + ".sqsh"
	}
	if r.exists(r.file(at, file)) {
		r.job.note(fmt.Sprintf("Line %d: %.80q exists and enroot does not overwrite it, so the import is not counted.", at.line, file))
		return
	}
	r.convert(at, normalizeRef(uri), file)
}

// addPyxisDefaults adds the options that the script's variables give to a step without an image of its own.
func (r *scriptReader) addPyxisDefaults(o options) {
	for option, variable := range map[string]string{"container-image": "PYXIS_CONTAINER_IMAGE", "container-name": "PYXIS_CONTAINER_NAME"} {
		if value := strings.Join(r.shell.vars[variable], " "); value != "" && o[option]+o["image"] == "" {
			o[option] = value
		}
	}
}

// pyxis counts the image of a step. Each step unpacks it again on each node, unless it names a container that exists.
func (r *scriptReader) pyxis(at place, o options) {
	name, _, _ := strings.Cut(o["container-name"], ":")
	s, exists := r.containers[name]
	if o.image() != "" {
		s = r.trace(r.imageName(at, o.image()))
		s.whole = true
	}
	if s.ref == "" && r.components[0].image() == "" {
		r.job.skip("Line %d: the container %.40q was created elsewhere, and is not counted.", at.line, name)
	}
	if name != "" {
		r.containers[name] = s
	}
	image := r.use(at, s)
	if file := o["container-save"]; file != "" {
		r.write(at, file, source{ref: s.ref, route: cmp.Or(s.route, Converted)})
	}
	const uncounted = "Pyxis unpacks an image for each step; further steps that are conditional, smaller or side by side are not counted."
	if exists {
		return
	}
	if at.submission != nil {
		if image.unpackedOn > 0 {
			r.job.note(uncounted)
		}
		image.isUnpackedInParts = true
		return
	}
	if image.isUnpackedInParts {
		r.job.note(uncounted)
	}
	nodes := min(at.nodes, cmp.Or(r.job.Nodes, maxNodes))
	if at.inLoop && name == "" {
		r.job.note(fmt.Sprintf("Line %d: pyxis unpacks the image in every pass of the loop; one pass is counted.", at.line))
	}
	switch {
	case image.unpackedOn == nodes && !at.conditional:
		image.Repeats++
	case image.unpackedOn > 0:
		r.job.note(uncounted)
	}
	if nodes > image.unpackedOn {
		image.unpackedOn, image.Repeats = nodes, 0
	}
}
