package wrapper

import (
	_ "embed"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
)

// A Shell is a family of shells with one syntax.
type Shell string

// The shells that 'muster activate' serves.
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

// ParseShell returns the family of a shell's name or path.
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

// DetectShell returns the shell that will read this process's output. That is the parent process, unless the output goes to
// a file: a file such as /etc/profile.d/muster.sh is for the shell that its extension names.
func DetectShell() Shell {
	name, _ := os.Readlink(fmt.Sprintf("/proc/%d/exe", os.Getppid()))
	name = strings.TrimSuffix(name, " (deleted)") // the shell has been upgraded since it started
	if out, err := os.Stdout.Stat(); err == nil && out.Mode().IsRegular() {
		file, _ := os.Readlink("/proc/self/fd/1")
		name = strings.TrimPrefix(filepath.Ext(file), ".")
	}
	shell, _ := ParseShell(name)
	return shell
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

// Activate returns the shell's equivalent of Script. For csh and fish, whose eval joins all lines, it writes the commands to
// a file beside the links, and returns a line that reads that file.
func (s Shell) Activate(dir string) (string, error) {
	if s == Bourne {
		return Script(dir), nil
	}
	fill := strings.NewReplacer("@LINKS@", dir, "@PRIORITY@", strconv.Itoa(lmodPriority), "@MARKER@", marker, "@MODULE_HOOK@", moduleHookName)
	file := filepath.Join(dir, "activate."+string(s))
	return "source " + file + "\n", writeIfChanged(file, fill.Replace(map[Shell]string{Csh: cshScript, Fish: fishScript}[s]))
}

// HasEffect reports whether activating muster can change anything: PATH has a real program, or a module may add one.
func HasEffect() bool {
	_, found := findProgram(programNames[0], pathWithoutLinks(os.Getenv("PATH")))
	return found || os.Getenv("LMOD_CMD") != "" || os.Getenv("MODULESHOME") != ""
}
