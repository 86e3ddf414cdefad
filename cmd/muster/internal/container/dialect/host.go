package dialect

import (
	"cmp"
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
)

// A Caller is the process or job that asks for a container.
type Caller struct {
	Root    bool
	Environ []string
	Home    string
	Dir     string // without symbolic links; empty if it was deleted
	Umask   int
}

// A host is what "apptainer exec" would take from a caller. The dialects Apptainer and Job both use it.
type host struct {
	dirs     runtime.JobDirs
	binds    []runtime.Bind // from APPTAINER_BIND
	env      []string       // from APPTAINERENV_NAME
	writable bool           // APPTAINER_WRITABLE_TMPFS
}

// These are the names under which an image's scripts get APPTAINERENV_PREPEND_PATH and APPTAINERENV_APPEND_PATH.
const (
	prependPath = "SING_USER_DEFINED_PREPEND_PATH"
	appendPath  = "SING_USER_DEFINED_APPEND_PATH"
)

// prefixes begin the names of Apptainer's variables. The later one takes precedence.
var prefixes = []string{"SINGULARITY", "APPTAINER"}

// unsupported are the settings of Apptainer that hide something from the program, keep its writes, or change where and as whom it runs.
var unsupported = strings.Fields(`COMPAT CONTAIN CONTAINALL NO_HOME NO_MOUNT NO_ENV HOME SCRATCH SCRATCHDIR
	MOUNT FUSESPEC DATA OVERLAY OVERLAYIMAGE WRITABLE ENV ENV_FILE CWD PWD TARGET_CWD TARGET_PWD FAKEROOT SECURITY DROP_CAPS NO_PRIVS
	PID IPC NET NETWORK UTS UNSHARE_PID UNSHARE_IPC UNSHARE_NET UNSHARE_UTS NETNS_PATH HOSTNAME`)

// hostOf reads the caller's variables. It fails if they have an unsupported setting, or one of alsoUnsupported.
func hostOf(c Caller, alsoUnsupported ...string) (h host, err error) {
	for _, prefix := range prefixes {
		for _, name := range slices.Concat(unsupported, alsoUnsupported) {
			value := runtime.Getenv(c.Environ, prefix+"_"+name)
			isDefault := name == "HOME" && value == runtime.Getenv(c.Environ, "HOME")
			if isOn(value) && !isDefault {
				return h, fmt.Errorf("%s_%s is set, but muster cannot give it its effect: unset it, or use Apptainer", prefix, name)
			}
		}
	}
	h.dirs = runtime.JobDirs{Home: c.Home, Workdir: c.Dir, PWD: runtime.Getenv(c.Environ, "PWD"), Tmp: runtime.Getenv(c.Environ, "TMPDIR")}
	h.env, h.writable = injectedEnv(c.Environ), isOn(setting(c.Environ, "WRITABLE_TMPFS"))
	h.binds, err = inheritedBinds(c)
	return h, err
}

// addDirs gives a container the directories of the host.
func (h host) addDirs(spec *runtime.Spec) {
	spec.JobDirs = h.dirs
	spec.Root.Optional = append(spec.Root.Optional, "/tmp", "/var/tmp", "/etc/localtime")
}

// adaptImage returns the image's variables as Apptainer changes them, and those of the user's that are left to set. The image's HOME
// gives way to a mounted home directory.
func (h host) adaptImage(image origin.Config, user []string) (imageEnv, userEnv []string) {
	imageEnv = image.Env
	if path.IsAbs(h.dirs.Home) {
		imageEnv = append(without(imageEnv, "HOME"), "HOME="+h.dirs.Home)
	}
	if IsApptainer(image) { // its scripts set PATH
		return imageEnv, user
	}
	return withUserPath(withStandardPath(imageEnv), user), without(user, prependPath, appendPath)
}

// setting returns APPTAINER_NAME, or else SINGULARITY_NAME.
func setting(env []string, name string) string {
	return cmp.Or(runtime.Getenv(env, "APPTAINER_"+name), runtime.Getenv(env, "SINGULARITY_"+name))
}

// isOn reports whether a setting has a value other than false.
func isOn(value string) bool {
	return !slices.Contains([]string{"", "0", "false"}, strings.ToLower(value))
}

// withStandardPath appends the standard directories that an image's PATH lacks, as Apptainer does for a Docker image.
func withStandardPath(env []string) []string {
	own := runtime.Getenv(env, "PATH")
	dirs := strings.Split(own, ":")
	missing := slices.DeleteFunc(strings.Split(runtime.DefaultPath, ":"), func(dir string) bool { return slices.Contains(dirs, dir) })
	if own == "" || len(missing) == 0 {
		return env
	}
	return append(without(env, "PATH"), "PATH="+strings.Join(append(dirs, missing...), ":"))
}

// withUserPath extends an image's PATH at both ends, as the user's variables ask.
func withUserPath(env, user []string) []string {
	parts := []string{
		runtime.Getenv(user, prependPath), cmp.Or(runtime.Getenv(env, "PATH"), runtime.DefaultPath), runtime.Getenv(user, appendPath),
	}
	parts = slices.DeleteFunc(parts, func(part string) bool { return part == "" })
	if len(parts) == 1 {
		return env
	}
	return append(without(env, "PATH"), "PATH="+strings.Join(parts, ":"))
}

func inheritedBinds(c Caller) (binds []runtime.Bind, err error) {
	for _, name := range []string{"BIND", "BINDPATH"} {
		more, err := runtime.BindSyntax{Dir: c.Dir}.ParseList(setting(c.Environ, name))
		if err != nil {
			return nil, fmt.Errorf("APPTAINER_%s or SINGULARITY_%[1]s: %w", name, err)
		}
		for _, b := range more {
			if !b.Tmpfs {
				// Resolve ".." lexically, even if it follows a symbolic link, because Apptainer does the same.
				b.Source = path.Clean(b.Source)
			}
			binds = append(binds, b)
		}
	}
	return binds, nil
}

// injectedEnv returns the variables that the caller sets as APPTAINERENV_NAME.
func injectedEnv(environ []string) (env []string) {
	renamed := map[string]string{"PREPEND_PATH": prependPath, "APPEND_PATH": appendPath}
	for _, prefix := range prefixes {
		for _, kv := range environ {
			variable, ok := strings.CutPrefix(kv, prefix+"ENV_")
			name, value, _ := strings.Cut(variable, "=")
			if name == "LD_LIBRARY_PATH" {
				value += ":/.singularity.d/libs"
			}
			if ok && name != "" && name != "HOME" {
				env = append(env, cmp.Or(renamed[name], name)+"="+value)
			}
		}
	}
	return env
}
