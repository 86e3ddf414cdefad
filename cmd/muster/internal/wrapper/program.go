package wrapper

import (
	"bytes"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/google/renameio/v2"
)

// marker is a file that identifies a directory of links to muster.
const marker = ".muster-links"

var programNames = []string{"apptainer", "singularity"}

// pathWithoutLinks removes the directories of links from a PATH. There may be two: the site's and the user's.
func pathWithoutLinks(path string) string {
	return strings.Join(slices.DeleteFunc(strings.Split(path, ":"), hasLinks), ":")
}

func hasLinks(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, marker))
	return err == nil
}

// locate returns the real program for the link that this process was started by. If that was named by its path, as
// under sudo or ssh, and PATH has no real program, the one that the link last led to serves.
func locate(link, path string) (string, bool) {
	name, dirs := filepath.Base(link), filepath.SplitList(path)
	if program, found := findProgram(name, pathWithoutLinks(path)); found {
		if i := slices.IndexFunc(dirs, hasLinks); i >= 0 {
			rememberProgram(dirs[i], name, program)
		}
		return program, true
	}
	program, err := os.Readlink(memoOf(filepath.Dir(link), name))
	if err != nil || link == name {
		return "", false
	}
	return findProgram(name, filepath.Dir(program))
}

func memoOf(links, name string) string { return filepath.Join(links, ".real-"+name) }

// rememberProgram does nothing in a directory that the user cannot write to.
func rememberProgram(links, name, program string) {
	if known, _ := os.Readlink(memoOf(links, name)); known != program {
		_ = renameio.Symlink(program, memoOf(links, name))
	}
}

func withPath(env []string, path string) []string {
	env = slices.Clone(env)
	for i, kv := range env {
		if strings.HasPrefix(kv, "PATH=") {
			env[i] = "PATH=" + path
		}
	}
	return env
}

// findProgram returns the real program. If it exists only under its other name, that one serves: because of the links,
// a workflow engine may have chosen a name that the site does not have.
func findProgram(name, path string) (string, bool) {
	self, _ := os.Stat("/proc/self/exe")
	for _, name := range append([]string{name}, programNames...) {
		for _, dir := range filepath.SplitList(path) {
			file, err := filepath.Abs(filepath.Join(dir, name))
			if err != nil {
				continue
			}
			info, err := os.Stat(file)
			if err != nil || os.SameFile(info, self) {
				continue
			}
			if _, err := exec.LookPath(file); err == nil {
				return file, true
			}
		}
	}
	return "", false
}

// imageVariable matches the variables that decide where images come from, and where they are kept.
var imageVariable = regexp.MustCompile(`(APPTAINER|SINGULARITY)_(CACHEDIR|CONFIGDIR|TMPDIR|DISABLE_CACHE|PULLDIR|PULLFOLDER|DOCKER_)`)

// sourcesFile matches a shell command that reads further settings.
var sourcesFile = regexp.MustCompile(`(?m)(^|[;&|]|then)\s*(\.|source|eval)\s`)

// checkScript returns an error if the real program is a site's script with settings that the wrapper cannot see.
func checkScript(program string) error {
	f, err := os.Open(program)
	if err != nil {
		return nil // a script would be readable
	}
	defer f.Close()
	text, _ := io.ReadAll(io.LimitReader(f, 64<<10))
	if bytes.HasPrefix(text, []byte("#!")) && (imageVariable.Match(text) || sourcesFile.Match(text)) {
		return errors.New("it is a script that may have settings of its own")
	}
	return nil
}
