package dialect

import (
	"cmp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/entry"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/shareddirs"
)

// A Run is a validated muster run, and what is known of its caller.
type Run struct {
	Args          []string
	Entrypoint    *string  // overrides the image's, even if it is empty
	Env           []string // NAME=VALUE
	Unset         []string // variables that have no value unless Env gives them one
	Binds         []runtime.Bind
	Shared        shareddirs.List // mounted where Binds and Site do not cover them
	Workdir, User string
	App           string // one of a SIF's applications
	Writable      bool
	WritableSize  int64
	Terminal      bool
	RemapRoot     bool // an ordinary user appears as root; User is then empty

	Site         entry.Entry
	LauncherEnv  []string // the variables of a parallel launcher
	LauncherDirs []string // where it keeps sockets and shared memory
	PMILibrary   string   // the host path of the launcher's PMI library; see runtime.Drivers

	// These apply to Apptainer only.
	Exec        bool // ignore the image's ENTRYPOINT and USER
	CleanEnv    bool // like APPTAINER_CLEANENV
	HostDevices bool // mount the node's /dev

	Image string // as an absolute path, if it is a file
	Caller
}

// Mounts returns the bind mounts that do not depend on the image.
func (r Run) Mounts() []runtime.Bind {
	var launcher []runtime.Bind
	for _, dir := range r.LauncherDirs {
		launcher = append(launcher, runtime.Bind{Source: dir, Target: dir, Optional: true})
	}
	chosen := slices.Concat(r.Site.Binds, r.Binds)
	return runtime.OrderBinds(slices.Concat(launcher, r.Shared.Binds(chosen), chosen))
}

// IsRoot reports whether USER[:GROUP] names root.
func IsRoot(user string) bool {
	name, group, _ := strings.Cut(user, ":")
	return slices.Contains([]string{"0", "root"}, name) && slices.Contains([]string{"", "0", "root"}, group)
}

// Docker combines the image's configuration and the user's overrides by Docker's rules.
func Docker(r Run, image origin.Config) runtime.Spec {
	if r.Entrypoint != nil {
		image.Entrypoint, image.Cmd = []string{*r.Entrypoint}, nil
	}
	if !r.Root {
		image.User = "" // ordinary users are themselves in every image
	}
	// Unlike a job step, this container inherits no LD_LIBRARY_PATH that setting one could overwrite.
	env := slices.Concat(image.Env, r.Site.Env(append([]string{"LD_LIBRARY_PATH="}, image.Env...)), r.LauncherEnv)
	if r.RemapRoot {
		env = append(env, "HOME=/root")
	}
	if term := runtime.Getenv(r.Environ, "TERM"); r.Terminal && term != "" {
		env = append(env, "TERM="+term)
	}
	env = append(env, r.Shared.Env(slices.Concat(r.Environ, env))...)
	env = append(without(env, r.Unset...), r.Env...)
	if app := selectedApp(r); app != "" && IsApptainer(image) {
		env = append(env, "APPTAINER_APPNAME="+app, "SINGULARITY_APPNAME="+app)
		if slices.Equal(image.Cmd, []string{runscript}) {
			image.Cmd = []string{"/scif/apps/" + app + "/scif/runscript"}
		}
	}
	if len(r.Args) > 0 {
		image.Cmd = r.Args
	}
	spec := runtime.Spec{
		Root: runtime.HoldOptions{
			Binds: r.Mounts(), RemapRoot: r.RemapRoot, ReadOnly: !r.Writable, WritableSize: r.WritableSize,
			Caches: cacheDirs(image.Env, nil, env), Drivers: r.Site.DriversFor(env, r.Environ),
		},
		Command: runtime.Command{
			Args: slices.Concat(entrypoint(image.Entrypoint), image.Cmd), Env: env,
			Dir: cmp.Or(r.Workdir, image.WorkingDir), User: cmp.Or(r.User, image.User),
		},
	}
	spec.Root.Drivers.PMILibrary = r.PMILibrary
	if runtime.Getenv(env, runtime.ScriptsVariable) != "" {
		spec.Startup = &runtime.Startup{Overrides: r.Env}
	}
	return spec
}
