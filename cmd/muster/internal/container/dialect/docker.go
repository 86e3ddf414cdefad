package dialect

import (
	"cmp"
	"path"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/entry"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/shareddirs"
	"github.com/muster-hpc/muster/internal/hostpath"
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
	JobDirs      bool     // mount the caller's home, working and temporary directories, as for a job
	TmpDir       string   // with JobDirs: the caller's $TMPDIR, if it exists
	LauncherEnv  []string // the variables of a parallel launcher
	LauncherDirs []string // where it keeps sockets and shared memory
	PMILibrary   string   // the host path of the launcher's PMI library; see runtime.Drivers

	Image string // as an absolute path, if it is a file
	Caller
}

// A Caller is the process that asks for a container.
type Caller struct {
	Root    bool
	Environ []string
	Home    string
	Dir     string // without symbolic links; empty if it was deleted
	Umask   int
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

// tmpDirFor returns TmpDir, unless the command may be unable to write there: root runs it as another user, or a mount hides the directory.
func (r Run) tmpDirFor(image origin.Config) string {
	if r.Root && !IsRoot(cmp.Or(r.User, image.User, "root")) {
		return ""
	}
	dir, writable := path.Clean(r.TmpDir), true
	for _, b := range r.Mounts() { // the innermost comes last
		if hostpath.Contains(b.Target, dir) {
			hasDir := b.Source == b.Target || b.Target == dir
			writable = hasDir && !b.ReadOnly
		}
	}
	if !writable {
		return ""
	}
	return r.TmpDir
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
	tmpDir := r.tmpDirFor(image)
	if _, isSet := runtime.LookupEnv(env, "TMPDIR"); tmpDir != "" && !isSet {
		env = append(env, "TMPDIR="+tmpDir)
	}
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
	binds := r.Mounts()
	if r.RemapRoot && r.JobDirs && path.IsAbs(r.Home) && r.Home != "/" {
		binds = runtime.OrderBinds(append([]runtime.Bind{{Source: r.Home, Target: "/root", Optional: true}}, binds...))
	}
	spec := runtime.Spec{
		Root: runtime.HoldOptions{
			Binds: binds, RemapRoot: r.RemapRoot, ReadOnly: !r.Writable, WritableSize: r.WritableSize,
			Caches: cacheDirs(image.Env, env), Drivers: r.Site.DriversFor(env, r.Environ),
		},
		Command: runtime.Command{
			Args: slices.Concat(entrypoint(image.Entrypoint), image.Cmd), Env: env,
			Dir: cmp.Or(r.Workdir, image.WorkingDir), User: cmp.Or(r.User, image.User),
		},
	}
	spec.Root.Drivers.PMILibrary = r.PMILibrary
	if r.JobDirs {
		spec.JobDirs = runtime.JobDirs{Home: r.Home, Workdir: r.Dir, PWD: runtime.Getenv(r.Environ, "PWD"), Tmp: tmpDir, NodeTmp: true}
	}
	if runtime.Getenv(env, runtime.ScriptsVariable) != "" {
		spec.Startup = &runtime.Startup{Overrides: r.Env}
	}
	return spec
}
