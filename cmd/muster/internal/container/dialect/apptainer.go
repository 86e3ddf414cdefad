package dialect

import (
	"cmp"
	"path"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/entry"
)

const runscript = "/.singularity.d/runscript"

// IsApptainer reports whether Apptainer or Singularity has built an image.
func IsApptainer(image origin.Config) bool {
	return runtime.Getenv(image.Env, runtime.ScriptsVariable) != ""
}

// Apptainer follows "apptainer run" or "apptainer exec", with Apptainer's default configuration.
// Later sources of variables win: the caller, the image, APPTAINERENV_NAME, the user's options.
func Apptainer(r Run, image origin.Config) (runtime.Spec, error) {
	if r.Exec {
		image.Entrypoint, image.User = nil, ""
	}
	if r.Root && !IsRoot(cmp.Or(r.User, image.User, "root")) {
		r.Home = "" // that user has another
	}
	h, err := hostOf(r.Caller)
	if err != nil {
		return runtime.Spec{}, err
	}
	if r.RemapRoot && path.IsAbs(r.Home) && r.Home != "/" {
		h.binds = slices.Insert(h.binds, 0, runtime.Bind{Source: r.Home, Target: "/root", Optional: true})
	}
	r.Binds, r.Writable = append(h.binds, r.Binds...), r.Writable || h.writable
	r.App = cmp.Or(selectedApp(r), setting(r.Environ, "APPNAME"), setting(r.Environ, "APP"))
	r.Workdir = cmp.Or(r.Workdir, r.Dir, r.Home)
	image.Env, r.Env = h.adaptImage(image, append(without(h.env, r.Unset...), r.Env...))
	image.Env = slices.Concat(image.Env, containerEnv(r))
	inherited := inheritedEnv(r.Environ)
	if r.CleanEnv || isOn(setting(r.Environ, "CLEANENV")) {
		inherited, _ = entry.ExpandEnv(slices.Concat(keptByCleanEnv, entry.GPUVariables), inherited) // the patterns are valid
	} else {
		r.LauncherEnv = nil // part of the caller's environment
	}
	inherited = without(inherited, r.Unset...)

	spec := Docker(r, image)
	spec.Root.Caches = cacheDirs(image.Env, slices.Concat(inherited, r.Env), spec.Command.Env)
	h.addDirs(&spec)
	if r.HostDevices {
		spec.Root.Optional = append(spec.Root.Optional, "/dev")
	}
	spec.Command.Umask, spec.Command.HasUmask = r.Umask, true
	if spec.Startup != nil {
		spec.Startup.Defaults = inherited
	} else {
		spec.Command.Env = append(inherited, spec.Command.Env...)
	}
	return spec, nil
}

// keptByCleanEnv are the caller's variables that a container gets despite Run.CleanEnv, besides those that select GPUs.
var keptByCleanEnv = []string{"TERM", "TMPDIR", "PIP_USER"}

// selectedApp returns the application that the user's options name, or "".
func selectedApp(r Run) string { return cmp.Or(r.App, setting(r.Env, "APPNAME")) }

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
	return env
}
