package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/tests/internal/program"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

// passedOn matches the only variables of the user that reach the tests: those that select or configure tests.
var passedOn = regexp.MustCompile(`^(MUSTER_(TEST_\w+|SOAK_\w+|LONG|SEED|KERNELS|KUBERNETES|KUBE_LAB|FUSE_COMPAT|PAGES|STREAMS|UPDATE_GOLDEN)|GODEBUG)=`)

// goSettings let the tests that run the go command find the modules and compiled packages that the gate has used.
var goSettings = []string{"GOROOT", "GOCACHE", "GOMODCACHE", "GOFLAGS", "GOPROXY", "GOSUMDB", "CGO_ENABLED"}

// optionalPrograms have no Debian package, or are also tested in other releases. The full tier uses those on the user's PATH.
var optionalPrograms = []string{"flux", "srun", "containerd", "nvidia-ctk", "micromamba"}

var systemPath = []string{"/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"}

// An environment is what the tests get in place of the user's variables and home directory.
type environment struct {
	variables []string
	home      string
}

// newEnvironment makes the environment for a run. If optional is set, the tests also find the optional programs.
func newEnvironment(built *binaries, optional bool) (*environment, error) {
	out, err := output("go", append([]string{"env", "-json"}, goSettings...)...)
	if err != nil {
		return nil, err
	}
	var settings map[string]string
	if err := json.Unmarshal(out, &settings); err != nil {
		return nil, err
	}
	cache, err := tools.CacheDir()
	if err != nil {
		return nil, err
	}
	home, err := newHome()
	if err != nil {
		return nil, err
	}
	path := []string{filepath.Join(settings["GOROOT"], "bin")}
	if optional {
		path = append(path, optionalDirs(os.Getenv("PATH"))...)
	}
	e := &environment{home: home, variables: slices.DeleteFunc(os.Environ(), func(v string) bool { return !passedOn.MatchString(v) })}
	e.variables = append(e.variables, "HOME="+home, "PATH="+strings.Join(append(path, systemPath...), ":"), "LANG=C.UTF-8", "TZ=UTC",
		"GOTOOLCHAIN=local", within+"=1", program.Variable+"="+built.muster, tools.CacheVariable+"="+cache)
	for _, name := range goSettings {
		e.variables = append(e.variables, name+"="+settings[name])
	}
	if built.race {
		// Mount processes are test binaries too, and each would sleep for a second before it exits.
		e.variables = append(e.variables, "GORACE=atexit_sleep_ms=0 "+os.Getenv("GORACE"))
	}
	return e, nil
}

// optionalDirs returns the directories of path, other than the system's, that have an optional program.
func optionalDirs(path string) []string {
	return slices.DeleteFunc(filepath.SplitList(path), func(dir string) bool {
		return !filepath.IsAbs(dir) || slices.Contains(systemPath, dir) || !slices.ContainsFunc(optionalPrograms, func(name string) bool {
			_, err := exec.LookPath(filepath.Join(dir, name))
			return err == nil
		})
	})
}

// newHome makes a home directory for the go command. It starts no telemetry process there, which would outlive a test, and git
// tells it the version of a checkout that another user owns.
func newHome() (string, error) {
	checkout, err := os.Getwd()
	if err != nil {
		return "", err
	}
	home, err := tempDir()
	if err != nil {
		return "", err
	}
	for name, text := range map[string]string{".config/go/telemetry/mode": "off", ".gitconfig": fmt.Sprintf("[safe]\ndirectory = %q\n", checkout)} {
		file := filepath.Join(home, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(text), 0o644)); err != nil {
			return "", errors.Join(err, os.RemoveAll(home))
		}
	}
	return home, nil
}

func (e *environment) close() error { return os.RemoveAll(e.home) }

const tempPrefix = "muster-gate-"

// tempDir makes a directory that every user can enter. It ignores TMPDIR, which in a job may be private, on a shared file system, or
// too long for the name of a socket.
func tempDir() (string, error) {
	dir, err := os.MkdirTemp(cmp.Or(os.Getenv("MUSTER_TEST_TMPDIR"), "/tmp"), tempPrefix)
	if err != nil {
		return "", err
	}
	return dir, os.Chmod(dir, 0o755)
}
