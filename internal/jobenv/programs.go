package jobenv

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// systemDirs lists the directories where the node's Linux distribution installs programs.
var systemDirs = []string{"/usr/bin", "/bin", "/usr/sbin", "/sbin"}

func isLibraryPath(variable string) bool { return strings.HasPrefix(variable, "LD_LIBRARY_PATH=") }

// Program returns the path of the named program in the system directories, ignoring PATH. If the program is not there, it returns
// name unchanged, so that package exec searches PATH.
func Program(name string) string {
	for _, dir := range systemDirs {
		info, err := os.Stat(dir + "/" + name)
		if err == nil && info.Mode().IsRegular() && info.Mode()&0o111 != 0 {
			return dir + "/" + name
		}
	}
	return name
}

// For returns the environment for the helper program at path. A helper in a system directory gets no LD_LIBRARY_PATH, and its PATH
// begins with the system directories. Any other helper searches the job's directories first.
func For(path string, environ []string) (env []string) {
	isSystem := slices.Contains(systemDirs, filepath.Dir(path))
	var jobDirs []string
	for _, variable := range hide(environ) {
		if dirs, ok := strings.CutPrefix(variable, "PATH="); ok {
			jobDirs = filepath.SplitList(dirs)
		} else if !isSystem || !isLibraryPath(variable) {
			env = append(env, variable)
		}
	}
	dirs := slices.Concat(jobDirs, systemDirs)
	if isSystem {
		dirs = slices.Concat(systemDirs, jobDirs)
	}
	return append(env, "PATH="+strings.Join(dirs, ":"))
}

// Split divides the environment of a program that is started through a chain of system helpers. The helpers run with only the
// harmless variables. The last helper, env(1), sets the other variables for the program.
func Split(environ []string) (harmless, others []string) {
	for _, variable := range environ {
		if strings.Contains(variable, "=") && (own(variable) != variable || isLibraryPath(variable)) {
			others = append(others, variable)
		} else {
			harmless = append(harmless, variable)
		}
	}
	return harmless, others
}
