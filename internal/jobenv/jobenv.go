// Package jobenv keeps a job's environment from affecting muster's own processes.
//
//  1. Each process of muster begins with Isolate, which renames the variables that tune the dynamic linker, the allocator, the
//     locale, shells and Go's runtime. So no helper inherits them.
//  2. The user's programs get their environment from Original, which restores the names of those variables.
//  3. PATH and LD_LIBRARY_PATH are not renamed, because a helper from an environment module needs them. Helpers in the system
//     directories use the system's libraries and programs instead (programs.go).
package jobenv

import (
	"os"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

// hiddenPrefix precedes the name of a hidden variable.
const hiddenPrefix = "_MUSTER_HIDDEN_"

// maxCPUs is the largest plausible number of CPUs in a node. A larger GOMAXPROCS is hidden.
const maxCPUs = 1024

// minMemory is the lowest GOMEMLIMIT under which muster does not spend most of its time collecting garbage.
const minMemory = 128 << 20

var (
	// hidden lists the prefixes of the NAME=VALUE entries to hide.
	hidden = []string{
		"LD_", "GLIBC_TUNABLES=", "MALLOC_", "LANG=", "LANGUAGE=", "LC_", "LOCPATH=", "GCONV_PATH=",
		"BASH_ENV=", "SHELLOPTS=", "BASHOPTS=", "POSIXLY_CORRECT=", "GOGC=", "GOMEMLIMIT=", "GOTRACEBACK=",
	}
	// keptDebug lists the prefixes of the GODEBUG settings to keep. They describe the node's CPU or the site's servers and policies.
	keptDebug = []string{"cpu.", "fips140=", "http2client=", "netdns=", "rsa1024min=", "tls", "x509"}
)

func hasAnyPrefix(s string, prefixes []string) bool {
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(s, prefix) })
}

// own returns a NAME=VALUE entry as muster's own processes should see it, or "" if they should not see it at all.
func own(variable string) string {
	name, value, _ := strings.Cut(variable, "=")
	switch {
	case name == "GODEBUG":
		kept := slices.DeleteFunc(strings.Split(value, ","), func(s string) bool { return !hasAnyPrefix(s, keptDebug) })
		return "GODEBUG=" + strings.Join(kept, ",")
	case name == "GOMAXPROCS":
		if n, _ := strconv.Atoi(value); n > maxCPUs {
			return ""
		}
	case name == "GOMEMLIMIT" && isWorkableLimit(value):
		// Keep the variable, because GOMEMLIMIT also limits the workers of a conversion.
	case !isLibraryPath(variable) && hasAnyPrefix(variable, hidden):
		return ""
	}
	return variable
}

// isWorkableLimit reports whether a GOMEMLIMIT is at least minMemory.
func isWorkableLimit(value string) bool {
	number := strings.TrimRight(value, "KMGTiB")
	n, _ := strconv.ParseInt(number, 10, 64)
	shift := map[string]int{"KiB": 10, "MiB": 20, "GiB": 30, "TiB": 40}[value[len(number):]]
	return n > 0 && n >= int64(minMemory)>>shift
}

func hide(environ []string) (env []string) {
	for _, variable := range environ {
		kept := own(variable)
		if kept != "" {
			env = append(env, kept)
		}
		if kept != variable {
			env = append(env, hiddenPrefix+variable)
		}
	}
	return env
}

func restore(environ []string) []string {
	env := make([]string, 0, len(environ))
	for _, variable := range environ {
		original, wasHidden := strings.CutPrefix(variable, hiddenPrefix)
		if wasHidden {
			name, _, _ := strings.Cut(original, "=")
			env = slices.DeleteFunc(env, func(v string) bool { return strings.HasPrefix(v, name+"=") })
		}
		env = append(env, original)
	}
	return env
}

// Isolate hides the job's settings from this process and its children. Go's runtime has already read its variables, so Isolate
// re-executes the program if any of those must be hidden. Call it before anything that has side effects.
func Isolate() {
	environ := os.Environ()
	if slices.ContainsFunc(environ, func(v string) bool { return strings.HasPrefix(v, "GO") && own(v) != v }) {
		// Resolve the link first, because executing /proc/self/exe directly would change the process name.
		self, _ := os.Readlink("/proc/self/exe")
		// Ignore the error: if Exec fails, the loop below still hides the variables from child processes.
		_ = syscall.Exec(self, os.Args, hide(environ))
	}
	for _, variable := range environ {
		if own(variable) == variable {
			continue
		}
		name, _, _ := strings.Cut(variable, "=")
		_ = os.Unsetenv(name)
		for _, replacement := range hide([]string{variable}) {
			name, value, _ := strings.Cut(replacement, "=")
			_ = os.Setenv(name, value) // cannot fail, because the name and value come from the environment
		}
	}
}

// Original returns this process's environment without the changes of Isolate.
func Original() []string { return restore(os.Environ()) }
