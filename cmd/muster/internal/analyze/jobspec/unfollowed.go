package jobspec

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// Limits of the search for other scripts.
const (
	maxSearched = 2000 // words
	maxPathDirs = 64
)

var (
	namesRuntime = regexp.MustCompile(`\b(apptainer|singularity|docker|podman|enroot|shifter|sarus|ch-run|muster)\b|--(container-)?image\b`)
	cromwellJar  = regexp.MustCompile(`(?i)cromwell[^/]*\.jar$`)
	// inRegistry matches a name with a host and a tag or digest.
	inRegistry = regexp.MustCompile(`^(localhost|[\w-]+(\.[\w-]+)+)(:\d+)?[/#][a-z0-9][a-z0-9._/-]*(:\w[\w.-]*|@sha256:\w+)$`)
)

func looksLikeImage(word string) bool {
	return strings.HasPrefix(word, "docker://") || strings.HasPrefix(word, "oras://") || isSIF(word)
}

// mayBeImage is like looksLikeImage, and also holds for names that Apptainer does not take as they are.
func mayBeImage(word string) bool {
	return looksLikeImage(word) || strings.HasSuffix(word, ".sqsh") || inRegistry.MatchString(word)
}

// valueOf returns what follows the name in NAME=VALUE or --name=VALUE, and any other word unchanged.
func valueOf(word string) string { return word[strings.LastIndexByte(word, '=')+1:] }

type mention struct {
	at  place
	ref string
}

// otherWord reports a word outside any container that may start one.
func (r *scriptReader) otherWord(at place, word string, isProgram bool) {
	switch {
	case slices.Contains(unread, word) || isProgram && slices.Contains(unread, path.Base(word)):
		r.skipProgram(at, path.Base(word))
		r.handlesImages = true
	case cromwellJar.MatchString(word):
		r.skipProgram(at, "Cromwell")
	case startsContainer.MatchString(word):
		r.job.skip("Line %d: a command in quotes is not understood; containers that it starts are not counted.", at.line)
	case isProgram && isUnknown(word):
		r.job.skip("Line %d: %s is only known when the script runs; a container that it starts is not counted.", at.line, describe(word))
	case mayBeImage(valueOf(word)):
		r.mention(at, word)
	case strings.HasSuffix(word, ".sh") || r.mayStartContainers(word):
		r.otherScript(word)
	}
}

// printed reports a container's command that is only printed: a log line, or part of a list of tasks.
func (r *scriptReader) printed(at place, c command) {
	switch text := strings.Join(c.words, " "); {
	case !startsContainer.MatchString(text):
	case c.redirected:
		r.job.skip("Line %d: a command is written to a file or a pipe; if that runs it, its container is not counted.", at.line)
	default:
		r.mention(at, strings.Fields(text)...)
	}
}

// mayStartContainers reports whether a word names an existing script that mentions a container runtime.
func (r *scriptReader) mayStartContainers(word string) bool {
	isName := word != "" && word[0] != '-' && !strings.ContainsAny(word, "$ =")
	key := r.shell.dir + " " + word
	if !isName || r.searched[key] || len(r.searched) >= maxSearched {
		return false
	}
	r.searched[key] = true
	files := []string{word}
	if strings.IndexAny(word, "/~") != 0 {
		files = []string{path.Join(r.shell.pwd(), word)}
	}
	if !strings.Contains(word, "/") {
		dirs := filepath.SplitList(strings.ReplaceAll(cmp.Or(strings.Join(r.shell.vars["PATH"], " "), unknown), unknown, r.shell.getenv("PATH")))
		for _, dir := range dirs[:min(len(dirs), maxPathDirs)] {
			files = append(files, path.Join(dir, word))
		}
	}
	for _, name := range files {
		file := r.fileKey(name)
		info, err := os.Stat(file)
		if err != nil || !info.Mode().IsRegular() {
			continue
		}
		hasScriptsSize := info.Size() > 0 && info.Size() <= maxScript // reads of /proc's empty files may block
		return hasScriptsSize && isScriptFile(file) && namesRuntime.MatchString(readRegular(file))
	}
	return false
}

// isScriptFile reports whether a regular file is for Python or begins with "#!".
func isScriptFile(file string) bool {
	f, err := os.Open(file)
	if err != nil {
		return false
	}
	defer f.Close()
	var start [2]byte
	_, _ = f.Read(start[:]) // an error leaves it empty
	return string(start[:]) == "#!" || path.Ext(file) == ".py"
}

// mention remembers the words that look like images. Those that no other command starts are reported.
func (r *scriptReader) mention(at place, words ...string) {
	for _, word := range words {
		if mayBeImage(valueOf(word)) && len(r.named) < maxImages {
			r.named = append(r.named, mention{at, normalizeRef(valueOf(word))})
		}
	}
}

func (r *scriptReader) otherScript(name string) {
	const most = 20
	isOwnScript := !strings.HasPrefix(name, "-") && !strings.HasPrefix(name, "/etc/profile")
	if len(r.scripts) < most && isOwnScript && !slices.Contains(r.scripts, path.Base(name)) {
		r.scripts = append(r.scripts, path.Base(name))
	}
}

// isCounted reports whether the script is seen to start or write an image, perhaps from another directory.
func (r *scriptReader) isCounted(ref string) bool {
	same := func(name string) bool { return path.Base(name) == path.Base(ref) }
	return slices.ContainsFunc(r.job.Images, func(i Image) bool { return same(i.Ref) }) || slices.ContainsFunc(slices.Collect(maps.Keys(r.written)), same)
}

// assumeNamedSIF counts the SIF that steps pass to an unknown program, if the script has no other image and no program that handles images.
func (r *scriptReader) assumeNamedSIF() {
	if len(r.job.Images) > 0 || len(r.named) == 0 || r.handlesImages {
		return
	}
	ref := r.named[0].ref
	isOnlyOne := !slices.ContainsFunc(r.named, func(m mention) bool { return m.ref != ref })
	if !isOnlyOne || !isSIF(ref) || strings.Contains(ref, "$") {
		return
	}
	for _, m := range r.named {
		if m.at.launched {
			r.job.note(fmt.Sprintf("Line %d names %.80q in a command that is not understood, which is assumed to start it.", m.at.line, ref))
			r.use(m.at, r.trace(ref))
		}
	}
}

// noteUnfollowed notes the images, commands and scripts that the script has only named.
func (r *scriptReader) noteUnfollowed() {
	for _, m := range r.named {
		if !r.isCounted(m.ref) {
			r.job.skip("Line %d names %.80q in a command that is not understood; it is not counted.", m.at.line, m.ref)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(r.shell.unused)) {
		switch value := r.shell.unused[name]; {
		case startsContainer.MatchString(value):
			r.job.skip("The command in $%.40s is left to another program; its container is not counted.", name)
		case len(r.job.Notes) <= maxNotes && mayBeImage(value) && !r.isCounted(normalizeRef(value)):
			r.job.skip("No command is seen to start the image in $%.40s, so it is not counted.", name)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(r.shell.doubts.decisive)) {
		r.job.note(fmt.Sprintf("Line %d: the assignment to $%.40s is assumed to happen.", r.shell.doubts.decisive[name], name))
	}
	if len(r.scripts) > 0 {
		r.job.skip("Other scripts are not read, so their variables are ignored, and containers that they start are not counted: %.200s.", strings.Join(r.scripts, ", "))
	}
}
