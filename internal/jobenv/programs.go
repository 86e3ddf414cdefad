package jobenv

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// systemDirs have the programs of the node's distribution.
var systemDirs = []string{"/usr/bin", "/bin", "/usr/sbin", "/sbin"}

func isLibraryPath(variable string) bool { return strings.HasPrefix(variable, "LD_LIBRARY_PATH=") }

// Program returns the path of the system's program of a name, whatever PATH is. If there is none, it returns the name, which
// package exec looks up in PATH.
func Program(name string) string {
	for _, dir := range systemDirs {
		info, err := os.Stat(dir + "/" + name)
		if err == nil && info.Mode().IsRegular() && info.Mode()&0o111 != 0 {
			return dir + "/" + name
		}
	}
	return name
}

// For adapts an environment to the helper at a path. One of the system's gets the system's libraries and programs. Any other
// gets the job's first.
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

// Split divides the environment of a program that the system's helpers execute. The helpers get the harmless variables, and
// the last of them, env(1), sets the others.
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
