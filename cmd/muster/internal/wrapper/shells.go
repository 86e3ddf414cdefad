package wrapper

import (
	_ "embed"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/term"
)

// A Shell is a family of shells with one syntax.
type Shell string

// The shells that 'muster activate' supports.
const (
	Bourne Shell = "sh"
	Csh    Shell = "csh"
	Fish   Shell = "fish"
)

var (
	//go:embed hooks/activate.csh
	cshScript string
	//go:embed hooks/activate.fish
	fishScript string
)

// ParseShell returns the family of the shell with the given name or path.
func ParseShell(name string) (_ Shell, known bool) {
	switch filepath.Base(name) {
	case "sh", "bash", "dash", "ksh", "zsh":
		return Bourne, true
	case "csh", "tcsh", "bsd-csh":
		return Csh, true
	case "fish":
		return Fish, true
	}
	return Bourne, false
}

// DetectShell returns the shell that will run this process's output. If stdout is a terminal, or a pipe that the parent process
// has open, the shell is the parent process. If stdout is a file such as /etc/profile.d/muster.csh, the file's extension names
// the shell. The default is Bourne.
func DetectShell() Shell {
	parent := fmt.Sprint("/proc/", os.Getppid())
	output, _ := os.Readlink("/proc/self/fd/1")
	name := strings.TrimPrefix(filepath.Ext(output), ".")
	if term.IsTerminal(1) || strings.HasPrefix(output, "pipe:") && hasOpen(parent, output) {
		name, _ = os.Readlink(parent + "/exe")
		name = strings.TrimSuffix(name, " (deleted)") // the shell has been upgraded since it started
	}
	shell, _ := ParseShell(name)
	return shell
}

// hasOpen reports whether a process, given as its directory in /proc, has a descriptor for a file.
func hasOpen(process, file string) bool {
	descriptors, _ := filepath.Glob(process + "/fd/*")
	return slices.ContainsFunc(descriptors, func(fd string) bool {
		target, _ := os.Readlink(fd)
		return target == file
	})
}

// Usage returns the command that activates muster in the shell.
func (s Shell) Usage() string {
	switch s {
	case Csh:
		return "eval \"`muster activate`\""
	case Fish:
		return "muster activate | source"
	}
	return `eval "$(muster activate)"`
}

// Activate returns the commands that activate the links in dir, as Script does for Bourne shells. In csh and fish, eval joins all
// lines. So for these shells, Activate writes the commands to a file in dir, and returns one line that sources the file.
func (s Shell) Activate(dir string) (string, error) {
	if s == Bourne {
		return Script(dir), nil
	}
	fill := strings.NewReplacer("@LINKS@", dir, "@PRIORITY@", strconv.Itoa(lmodPriority), "@MARKER@", marker, "@MODULE_HOOK@", moduleHookName)
	file := filepath.Join(dir, "activate."+string(s))
	return "source " + file + "\n", writeIfChanged(file, fill.Replace(map[Shell]string{Csh: cshScript, Fish: fishScript}[s]))
}

// HasEffect reports whether activating muster can change anything. That is the case if Apptainer or Singularity is in PATH, or if an
// environment module could add it.
func HasEffect() bool {
	_, found := findProgram(programNames[0], pathWithoutLinks(os.Getenv("PATH")))
	return found || os.Getenv("LMOD_CMD") != "" || os.Getenv("MODULESHOME") != ""
}
