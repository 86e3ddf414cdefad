package jobspec

import (
	"cmp"
	"fmt"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
)

// A Route is how an image reaches a job's nodes without muster.
type Route string

// The routes. With all but the first, the nodes read a file on the shared file system.
const (
	EachNodePulls Route = ""
	Converted     Route = "converted" // The job pulls the image once and converts it.
	Prepared      Route = "prepared"  // The site has converted the image before the job.
	SharedFile    Route = "file"      // The job names the file.
)

// A source is an image and the route by which a command gets it.
type source struct {
	ref        string
	route      Route
	whole      bool // Each node copies or unpacks the whole file.
	compressed bool // Each node that pulls the image makes a file of it.
	copiedAt   uint // The line in which the first node copies the file, or 0.
}

// IsCompressed reports whether each node that pulls the image makes a file of it.
func (i Image) IsCompressed() bool { return i.compressed }

// IsDownload reports whether the image is a finished file, which a pull only downloads.
func (i Image) IsDownload() bool { return isDownload(i.Ref) }

func isDownload(ref string) bool {
	scheme, _, _ := strings.Cut(ref, "://")
	return scheme != ref && slices.Contains([]string{"oras", "http", "https"}, scheme)
}

// sourceOf returns the source of an image that the script has not pulled or copied.
func sourceOf(ref string) source {
	isPath := strings.IndexAny(ref, "./~") == 0
	hasScheme := strings.Contains(ref, ":/") || strings.Contains(ref, "-archive:")
	isImageFile := origin.HasImageExtension(ref) && !hasScheme
	if isPath || isImageFile {
		return source{ref: ref, route: SharedFile}
	}
	return source{ref: ref}
}

// fileKey returns the same key for all spellings of a path.
func (r *scriptReader) fileKey(name string) string {
	if rest, ok := strings.CutPrefix(name, "~/"); ok {
		name = path.Join(cmp.Or(r.shell.getenv("HOME"), "$HOME"), rest)
	}
	if strings.IndexAny(name, "/$") == 0 {
		return path.Clean(name)
	}
	return path.Join(r.shell.submitDir(), name)
}

// trace returns where the image or file with the given name comes from.
func (r *scriptReader) trace(name string) source {
	if s, ok := r.written[r.fileKey(name)]; ok {
		return s
	}
	if s, ok := r.written[path.Base(name)]; ok && origin.HasImageExtension(name) && !r.exists(name) {
		r.job.note(fmt.Sprintf("%.80q is assumed to be the file of that name that the script pulls.", name))
		return s
	}
	return sourceOf(name)
}

// exists reports whether a file is there before the job runs.
func (r *scriptReader) exists(name string) bool {
	_, err := os.Stat(r.fileKey(name))
	return err == nil
}

// write lets a file stand for its source from now on.
func (r *scriptReader) write(at place, file string, s source) {
	key := r.fileKey(r.file(at, file))
	if old, ok := r.written[key]; ok && old.ref != s.ref {
		r.job.note(fmt.Sprintf("Line %d: several images may be written to this file; it is taken to hold %.80q.", at.line, s.ref))
	}
	r.written[key] = s
}

// convert counts an image that the script pulls and converts to a file.
func (r *scriptReader) convert(at place, ref, file string) {
	s := r.trace(ref)
	onOneNode := at.running() == 1 && at.submission == nil
	hasOnePuller := onOneNode || r.job.hasOneNode()
	s.whole, s.compressed = s.whole || !hasOnePuller, !isDownload(ref)
	if s.route == EachNodePulls && hasOnePuller {
		s.route = Converted
	}
	if at.conditional {
		r.job.note(fmt.Sprintf("Line %d: the pull is assumed to happen. For a run that finds the file, name that file on the command line.", at.line))
		at.conditional = false
	}
	if earlier := r.written[path.Base(file)]; at.inLoop || earlier.ref == s.ref {
		r.job.note(fmt.Sprintf("Line %d: a pull that is repeated is counted once.", at.line))
	}
	r.count(at, s).isPulled = true
	r.write(at, file, s)
	r.written[path.Base(file)] = s
}

// assumeItRuns notes a step that the script may skip.
func (r *scriptReader) assumeItRuns(at place, step string) {
	if at.conditional {
		r.job.note(fmt.Sprintf("Line %d: the %s is assumed to happen.", at.line, step))
	}
}

// copy follows an image file through cp, mv, ln, rsync or sbcast. It ignores other files.
func (r *scriptReader) copy(at place, program string, args []string) {
	files := copyOperands(program, args)
	for _, from := range files[:max(0, len(files)-1)] {
		if !origin.HasImageExtension(from) {
			continue
		}
		if strings.ContainsAny(from, "*?[") {
			r.job.note(fmt.Sprintf("Line %d: files that a pattern names are not followed, so their copies are not counted.", at.line))
		}
		to, s := files[len(files)-1], r.trace(r.file(at, from))
		if !origin.HasImageExtension(to) {
			to = path.Join(to, path.Base(from))
		}
		if copied := r.file(at, to); s.route == SharedFile && !r.exists(s.ref) && r.exists(copied) {
			s.ref = copied
		}
		copiesData := program != "ln" && program != "mv"
		if copiesData {
			r.assumeItRuns(at, "copy")
		}
		switch {
		case !copiesData:
		case program == "sbcast":
			s.whole = true
			r.job.note("sbcast is priced as if each node read the file. It reads the file once and forwards it, so muster may save much less.")
		case at.launched:
			s.whole = true
		default:
			s.copiedAt = at.line
		}
		r.write(at, to, s)
	}
}

// targetDirectory matches that option of cp, mv and ln, and captures its value if that is in the same word.
var targetDirectory = regexp.MustCompile(`^(?:--target-directory=?|-[a-zA-Z]*?t)(.*)$`)

// copyOperands returns the sources of a copy, followed by its destination.
func copyOperands(program string, args []string) (files []string) {
	takesDirectory := program != "rsync" && program != "sbcast" // their -t means something else
	var directory []string
	for i := 0; i < len(args); i++ {
		arg := args[i]
		target := targetDirectory.FindStringSubmatch(arg)
		namesDirectory := takesDirectory && target != nil
		switch {
		case namesDirectory && target[1] != "":
			directory = target[1:]
		case namesDirectory && i+1 < len(args):
			i++
			directory = args[i : i+1]
		case !strings.HasPrefix(arg, "-"):
			files = append(files, arg)
		}
	}
	return append(files, directory...)
}

// use counts an image that a command starts, and returns its entry.
func (r *scriptReader) use(at place, s source) *Image {
	image := r.count(at, s)
	image.isStarted = true
	return image
}

// count counts an image on the nodes that run a command, and returns its entry.
func (r *scriptReader) count(at place, s source) *Image {
	if s.ref == "" {
		return &Image{}
	}
	if err := checkReadable(s.ref); err != nil {
		r.job.unresolved = fmt.Errorf("line %d: %w", at.line, err)
	}
	isNoted := slices.ContainsFunc(r.job.Notes, func(note string) bool { return strings.Contains(note, at.assumption) })
	if at.assumption != "" && r.job.Nodes != 1 && !isNoted {
		r.job.note(fmt.Sprintf("Line %d: %s.", at.line, at.assumption))
	}
	if at.indirect && !strings.Contains(at.assumption, "function") {
		r.job.note(fmt.Sprintf("Line %d: the script is not seen to call this function, which is assumed to run.", at.line))
	}
	switch {
	case s.copiedAt == 0 || s.whole:
	case at.running() == 1 || r.job.hasOneNode():
		s.whole = true
	default:
		r.job.note(fmt.Sprintf("Line %d: the copy is assumed to be on a shared file system; the time to make it is not counted.", s.copiedAt))
	}
	image := r.job.image(s.ref)
	switch {
	case !image.routed:
		image.Route, image.routed, image.conditional = s.route, true, at.conditional
	case image.Route != s.route:
		r.job.note(fmt.Sprintf("Line %d: %.80q reaches the nodes in several ways; only the one on most nodes is priced.", at.line, s.ref))
		if at.running() > image.Nodes {
			image.Route = s.route
		}
	}
	image.conditional = image.conditional && at.conditional
	image.ReadWhole = image.Route != EachNodePulls && (image.ReadWhole || s.whole)
	image.compressed = image.compressed || s.compressed
	switch {
	case at.submission != nil:
		if at.submission.avoidsEarlier {
			image.concurrent = max(image.concurrent, image.Nodes)
		}
		added := at.submission.add(s.ref, at.running())
		image.concurrent += added
		if at.background {
			r.inBackground[s.ref] += added
		}
	case at.launched:
		inGroups := r.addToGroups(s.ref, at)
		image.Nodes = max(image.Nodes, inGroups, min(r.inBackground[s.ref]+at.running(), maxNodes))
	}
	inParts := at.parts.add(s.ref, at.running())
	image.Nodes = max(image.Nodes, image.concurrent, at.running(), inParts)
	return image
}

// checkReadable fails for an image that a script names, but that muster cannot look up.
func checkReadable(ref string) error {
	switch scheme, _, _ := strings.Cut(ref, "://"); {
	case strings.Contains(ref, unknown): // no variable would help
		return fmt.Errorf("the image %.80q is only known when the script runs; name the image on the command line", strings.ReplaceAll(ref, unknown, "…"))
	case strings.Contains(ref, "$"):
		return fmt.Errorf("the image %.80q is only known when the script runs; "+
			"set the variable in the environment or name the image on the command line", ref)
	case scheme != ref && slices.Contains([]string{"library", "shub", "docker-daemon", "ipfs"}, scheme):
		return fmt.Errorf("muster cannot read %.80q; pull it and name the file on the command line", ref)
	}
	return nil
}
