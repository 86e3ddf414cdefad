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

const runscript = "/.singularity.d/runscript"

// These are the names under which an image's scripts get APPTAINERENV_PREPEND_PATH and APPTAINERENV_APPEND_PATH.
const (
	prependPath = "SING_USER_DEFINED_PREPEND_PATH"
	appendPath  = "SING_USER_DEFINED_APPEND_PATH"
)

// prefixes begin the names of Apptainer's variables. The later one takes precedence.
var prefixes = []string{"SINGULARITY", "APPTAINER"}

// IsApptainer reports whether Apptainer or Singularity has built an image.
func IsApptainer(image origin.Config) bool {
	return runtime.Getenv(image.Env, runtime.ScriptsVariable) != ""
}

// Apptainer follows "apptainer run", or "apptainer exec" if there are arguments, with Apptainer's default configuration.
// Later sources of variables win: the caller, the image, APPTAINERENV_NAME, the user's options.
func Apptainer(r Run, image origin.Config) (runtime.Spec, error) {
	binds, err := inheritedBinds(r.Caller)
	if err != nil {
		return runtime.Spec{}, err
	}
	r.Binds = append(binds, r.Binds...)
	r.Env = append(without(injectedEnv(r.Environ), r.Unset...), r.Env...)
	r.App = cmp.Or(selectedApp(r), setting(r.Environ, "APPNAME"), setting(r.Environ, "APP"))
	r.LauncherEnv = nil // part of the caller's environment
	if r.User != "" {
		r.Home = "" // that user has another
	}
	r.JobDirs = true
	r.Workdir = cmp.Or(r.Workdir, r.Dir, r.Home)
	if !IsApptainer(image) { // otherwise its scripts set PATH
		image.Env = withUserPath(withStandardPath(image.Env), r.Env)
		r.Env = without(r.Env, prependPath, appendPath)
	}
	image.Env = slices.Concat(image.Env, containerEnv(r))

	spec := Docker(r, image)
	spec.Root.Drivers.NVIDIA = nil // Apptainer uses the node's driver, whatever the image has or requires
	spec.Root.Optional = []string{"/tmp", "/var/tmp", "/etc/localtime"}
	spec.JobDirs.NodeTmp = false // they are mounted whatever the image has there
	spec.Command.Umask, spec.Command.HasUmask = r.Umask, true
	inherited := without(inheritedEnv(r.Environ), r.Unset...)
	if spec.Startup != nil {
		spec.Startup.Defaults = inherited
	} else {
		spec.Command.Env = append(inherited, spec.Command.Env...)
	}
	return spec, nil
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

// setting returns APPTAINER_NAME, or else SINGULARITY_NAME.
func setting(env []string, name string) string {
	return cmp.Or(runtime.Getenv(env, "APPTAINER_"+name), runtime.Getenv(env, "SINGULARITY_"+name))
}

// selectedApp returns the application that the user's options name, or "".
func selectedApp(r Run) string { return cmp.Or(r.App, setting(r.Env, "APPNAME")) }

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

// inheritedEnv returns the caller's variables, except for Apptainer's own and those that would mislead the image.
func inheritedEnv(environ []string) []string {
	env := without(environ, "HOME", "PATH", "LD_LIBRARY_PATH", "PWD", "OLDPWD", "_", runtime.ScriptsVariable)
	return slices.DeleteFunc(env, func(kv string) bool {
		return slices.ContainsFunc(prefixes, func(prefix string) bool {
			return strings.HasPrefix(kv, prefix+"_") || strings.HasPrefix(kv, prefix+"ENV_")
		})
	})
}

// containerEnv returns the variables by which programs know that they are in a container, and in which.
func containerEnv(r Run) (env []string) {
	for _, prefix := range prefixes {
		env = append(env, prefix+"_CONTAINER="+r.Image, prefix+"_NAME="+path.Base(r.Image))
	}
	if r.Home != "" {
		env = append(env, "HOME="+r.Home)
	}
	return env
}

// IgnoredVariables returns those of the caller's that would change a container of Apptainer, but not one of muster.
func IgnoredVariables(environ []string) (names []string) {
	for _, prefix := range prefixes {
		for _, name := range []string{"MOUNT", "OVERLAY", "OVERLAYIMAGE", "WRITABLE", "HOME", "ENV_FILE", "CLEANENV"} {
			if value := runtime.Getenv(environ, prefix+"_"+name); value != "" && (name != "HOME" || value != runtime.Getenv(environ, "HOME")) {
				names = append(names, prefix+"_"+name)
			}
		}
	}
	return names
}
