package wrapper

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	"github.com/google/renameio/v2"
)

// moduleHook is a site configuration for Environment Modules, which has no priorities in PATH. It finds the links
// beside itself.
const moduleHook = `# Written by 'muster activate'. Keeps this directory first in PATH when modules change it.
set ::musterLinks [file dirname [file normalize [info script]]]
proc musterKeepFirst {args} {
    set dirs [split $::env(PATH) :]
    if {[lsearch -exact $dirs $::musterLinks] > 0} {
        set ::env(PATH) [join [linsert [lsearch -all -inline -not -exact $dirs $::musterLinks] 0 $::musterLinks] :]
    }
}
catch {trace add execution renderSettings enter musterKeepFirst}
if {[info exists ::env(MUSTER_MODULES_SITECONFIG)] && [file readable $::env(MUSTER_MODULES_SITECONFIG)]} {
    source $::env(MUSTER_MODULES_SITECONFIG)
}
`

const (
	moduleHookName = "siteconfig.tcl"
	lmodPriority   = 1000 // Lmod stores that of a prepended entry as a negative number
)

// WriteLinks fills a directory with links to muster under the real programs' names. It changes only what is outdated,
// so that many jobs can call it at once, also where the directory is read-only.
func WriteLinks(dir, muster string) error {
	if strings.ContainsFunc(dir, isSpecial) {
		return fmt.Errorf("module systems cannot use the directory %q: choose one without spaces or special characters", dir)
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	// The wrapper hides the whole directory from the real program.
	if len(entries) > 0 && !slices.ContainsFunc(entries, func(e os.DirEntry) bool { return e.Name() == marker }) {
		return fmt.Errorf("%s is not empty: the links need a directory of their own", dir)
	}
	if _, err := os.Stat(filepath.Join(dir, marker)); err != nil {
		if err := os.WriteFile(filepath.Join(dir, marker), nil, 0o644); err != nil {
			return err
		}
	}
	var errs []error
	if text, _ := os.ReadFile(filepath.Join(dir, moduleHookName)); string(text) != moduleHook {
		errs = append(errs, renameio.WriteFile(filepath.Join(dir, moduleHookName), []byte(moduleHook), 0o644, renameio.WithTempDir(dir)))
	}
	for _, name := range programNames {
		if target, _ := os.Readlink(filepath.Join(dir, name)); target != muster {
			errs = append(errs, renameio.Symlink(muster, filepath.Join(dir, name)))
		}
		if program, found := findProgram(name, pathWithoutLinks(os.Getenv("PATH"))); found {
			rememberProgram(dir, name, program)
		}
	}
	return errors.Join(errs...)
}

// isSpecial reports whether a character could mean something in PATH, a shell or Tcl. Environment Modules fails entirely
// if the name of its site configuration has one.
func isSpecial(r rune) bool {
	return !unicode.IsLetter(r) && !unicode.IsDigit(r) && !strings.ContainsRune("/._-+@,", r)
}

// Script returns POSIX shell commands that put the directory of WriteLinks first in PATH, and keep it there when modules are loaded. Running
// them twice changes nothing more.
func Script(dir string) string {
	return fmt.Sprintf(`muster_links=%s
case $PATH in "$muster_links":*) ;; *) PATH=$muster_links:$PATH ;; esac
case ":${__LMOD_Priority_PATH:-}" in *[:\;]"$muster_links":*) ;; *)
	__LMOD_Priority_PATH="$muster_links:-%d${__LMOD_Priority_PATH:+;$__LMOD_Priority_PATH}" ;;
esac
if test -n "${MODULES_SITECONFIG:-}" && ! test -e "${MODULES_SITECONFIG%%/*}/%s"; then
	export MUSTER_MODULES_SITECONFIG="$MODULES_SITECONFIG"
fi
export PATH __LMOD_Priority_PATH MODULES_SITECONFIG="$muster_links/%s"
unset muster_links
`, dir, lmodPriority, marker, moduleHookName)
}

// Modulefile returns a Tcl module file, for Lmod and Environment Modules, that has the effect of Script.
func Modulefile(dir string) string {
	return fmt.Sprintf(`#%%Module
module-whatis "Starts Apptainer and Singularity containers through muster"
set links "%s"
if {[info exists ::env(LMOD_VERSION)]} {
    prepend-path PATH $links %d
} else {
    prepend-path PATH $links
    setenv MODULES_SITECONFIG $links/%s
}
`, dir, lmodPriority, moduleHookName)
}
