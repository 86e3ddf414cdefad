package jobspec

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer/cmdline"
)

// build follows "apptainer build" from a definition file or a directory.
func (r *scriptReader) build(at place, c cmdline.Command) {
	definition := c.ImageArg()
	if r.exists(r.file(at, c.Output)) { // it is a better measure than its base
		r.job.skip("Line %d: what building from %.80q downloads is not counted.", at.line, definition)
		return
	}
	base := baseImage(readRegular(r.fileKey(r.file(at, definition))))
	if base == "" {
		r.job.skip("Line %d: what building from %.80q downloads is not counted.", at.line, definition)
		r.write(at, c.Output, source{ref: unknown + "/" + c.Output, route: SharedFile})
		return
	}
	r.job.note(fmt.Sprintf("Line %d: the image built from %.80q is priced as its base; what the build runs and adds is not counted.", at.line, definition))
	r.convert(at, r.apptainerImage(at, base), c.Output)
}

// readRegular returns "" for anything but a text file. Opening a pipe would block.
func readRegular(file string) string {
	info, err := os.Stat(file)
	if err != nil || !info.Mode().IsRegular() {
		return ""
	}
	text, _ := input.ReadText(file)
	return string(text)
}

var (
	definitionHeader  = regexp.MustCompile(`(?im)^[ \t]*(bootstrap|from|registry|namespace)[ \t]*:[ \t]*([^#\n]*)`)
	definitionSection = regexp.MustCompile(`(?m)^[ \t]*%`)
	definitionStage   = regexp.MustCompile(`(?im)^bootstrap:`)
)

// baseImage returns the URI of the registry image from which a definition file with a single stage starts, or "".
func baseImage(definition string) string {
	if len(definitionStage.FindAllStringIndex(definition, 2)) > 1 {
		return ""
	}
	header := map[string]string{}
	for _, m := range definitionHeader.FindAllStringSubmatch(definitionSection.Split(definition, 2)[0], -1) {
		header[strings.ToLower(m[1])] = strings.TrimSpace(m[2])
	}
	parts := slices.DeleteFunc([]string{header["registry"], header["namespace"], header["from"]}, func(part string) bool { return part == "" })
	name := strings.Join(parts, "/")
	isFromRegistry := header["bootstrap"] == "docker" || header["bootstrap"] == "oras"
	if !isFromRegistry || header["from"] == "" || strings.ContainsAny(name, "{$ \t") { // {{ NAME }} is a build argument
		return ""
	}
	return header["bootstrap"] + "://" + name
}

// skopeo follows a copy from a registry to an archive or a layout.
func (r *scriptReader) skopeo(at place, args []string) {
	from := slices.IndexFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "docker://") })
	to := slices.IndexFunc(args, func(arg string) bool {
		scheme, _, hasPath := strings.Cut(arg, ":")
		return hasPath && slices.Contains([]string{"docker-archive", "oci-archive", "oci"}, scheme)
	})
	if !slices.Contains(args, "copy") || from < 0 || to < from {
		r.mention(at, args...)
		return
	}
	r.job.note(fmt.Sprintf("Line %d: skopeo's copy is priced as one pull and conversion.", at.line))
	r.convert(at, r.apptainerImage(at, args[from]), localFile(args[to]))
}

// localFile returns the path in the name of an archive or a layout, such as oci-archive:app.tar:latest.
func localFile(name string) string {
	_, rest, _ := strings.Cut(name, ":")
	file, _, _ := strings.Cut(strings.TrimPrefix(rest, "//"), ":")
	return file
}
