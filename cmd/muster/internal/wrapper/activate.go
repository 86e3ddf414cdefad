package wrapper

import (
	_ "embed"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	"github.com/google/renameio/v2"
)

// The hooks of the module systems find the links beside themselves.
var (
	//go:embed hooks/siteconfig.tcl
	moduleHook string
	//go:embed hooks/SitePackage.lua
	lmodHook string
)

const (
	moduleHookName = "siteconfig.tcl"
	lmodHookName   = "SitePackage.lua"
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
	for name, hook := range map[string]string{moduleHookName: moduleHook, lmodHookName: lmodHook} {
		errs = append(errs, writeIfChanged(filepath.Join(dir, name), hook))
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

func writeIfChanged(file, text string) error {
	if current, _ := os.ReadFile(file); string(current) == text {
		return nil
	}
	return renameio.WriteFile(file, []byte(text), 0o644, renameio.WithTempDir(filepath.Dir(file)))
}

// isSpecial reports whether a character could mean something in PATH, a shell or Tcl. Environment Modules fails entirely
// if the name of its site configuration has one.
func isSpecial(r rune) bool {
	return !unicode.IsLetter(r) && !unicode.IsDigit(r) && !strings.ContainsRune("/._-+@,", r)
}

// Script returns POSIX shell commands that keep the directory of WriteLinks first in PATH while a real program is in it.
// Without one, "command -v apptainer || module load apptainer" must not find a link. Running them twice changes nothing more.
func Script(dir string) string {
	return fmt.Sprintf(`muster_links=%s
if (unalias -a; unset -f apptainer singularity; command -v apptainer || command -v singularity) >/dev/null 2>&1; then
	case $PATH in "$muster_links":*) ;; *) export PATH="$muster_links:$PATH" ;; esac
	case ":${__LMOD_Priority_PATH:-}" in *[:\;]"$muster_links":*) ;; *)
		export __LMOD_Priority_PATH="$muster_links:-%d${__LMOD_Priority_PATH:+;$__LMOD_Priority_PATH}" ;;
	esac
fi
case ":${LMOD_PACKAGE_PATH:-}" in *:"$muster_links") ;; *)
	export LMOD_PACKAGE_PATH="${LMOD_PACKAGE_PATH:+$LMOD_PACKAGE_PATH:}$muster_links" ;;
esac
if test -n "${MODULES_SITECONFIG:-}" && ! test -e "${MODULES_SITECONFIG%%/*}/%s"; then
	export MUSTER_MODULES_SITECONFIG="$MODULES_SITECONFIG"
fi
export MODULES_SITECONFIG="$muster_links/%s"
unset muster_links
`, dir, lmodPriority, marker, moduleHookName)
}

// Modulefile returns a Tcl module file, for Lmod and Environment Modules, that keeps the directory of WriteLinks first in
// PATH. It adds it even without a real program, which the same command may load before any hook is in effect.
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
