package dialect

import (
	"path"
	"slices"
	"strconv"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/entry"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/jobopts"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/shareddirs"
)

// A Step is a job step's request for a container on one node.
type Step struct {
	Options   jobopts.Options
	Dir       string   // working directory on the host
	Environ   []string // the job's environment
	HostPaths []string // what the scheduler needs in the container; missing paths are skipped
	Nodes     int
	Tasks     Tasks

	Tree         string          // where the image is mounted
	Layer        string          // of a named container
	Scratch      string          // see runtime.HoldOptions
	Images       []runtime.Bind  // Options.Mounts, once they are mounted
	Shared       shareddirs.List // mounted where no other mount covers them
	Site         entry.Entry
	WritableSize int64
}

// Tasks describes a step's tasks in the scheduler's terms.
type Tasks struct {
	Total, Local          int    // in the step and on this node; 0 if unknown
	FirstHost             string // where task 0 runs
	JobNumber             uint64 // the same on all nodes
	RankVar, LocalRankVar string // the variables in which a task finds its ranks
	PMILibrary            string // the host path of the launcher's PMI library; see runtime.Drivers
}

// Job describes the container of Apptainer for a scheduler's tasks. They keep the variables that the image does not set.
func Job(s Step, image origin.Config) (runtime.Spec, error) {
	h, err := hostOf(Caller{Environ: s.Environ, Home: s.home(), Dir: s.Dir}, "CLEANENV") // tasks need the scheduler's variables
	if err != nil {
		return runtime.Spec{}, err
	}
	if h.writable && s.Options.Writable == nil {
		s.Options.Writable = new(true)
	}
	s.Options.Binds = append(h.binds, s.Options.Binds...)
	if !s.Options.HideHome {
		image.Env = without(image.Env, "HOME") // also for the prolog, which does not know the job's
	}
	var overrides []string
	image.Env, overrides = h.adaptImage(image, h.env)
	spec := s.container(image, overrides)
	h.addDirs(&spec)
	spec.Command.Dir = s.workdir(s.Dir)
	if s.Options.PyTorch != nil && *s.Options.PyTorch {
		s.addPyTorchEnv(&spec)
	}
	return spec, nil
}

// home returns the job's home directory, or "" if it is not to be mounted.
func (s Step) home() string {
	if home := runtime.Getenv(s.Environ, "HOME"); path.IsAbs(home) && !s.Options.HideHome {
		return home
	}
	return ""
}

// Pyxis describes the container that pyxis and enroot would make.
func Pyxis(s Step, image origin.Config) runtime.Spec {
	if s.home() != "" {
		image.Env = without(image.Env, "HOME")
	}
	spec := s.container(image, nil)
	host{dirs: runtime.JobDirs{Home: s.home(), Tmp: runtime.Getenv(s.Environ, "TMPDIR")}}.addDirs(&spec)
	spec.Root.Workdir = path.Join("/", image.WorkingDir)
	if home := runtime.Getenv(spec.Command.Env, "HOME"); s.Options.HideHome && path.IsAbs(home) {
		spec.Root.Home = home
	}
	spec.Root.Optional = append(spec.Root.Optional, "/etc/hostname", "/etc/machine-id")
	spec.Command.Dir = s.workdir("/")
	spec.Tasks.Unset = []string{"LANG", "LANGUAGE", "LC_ALL"} // the image may lack the host's locale
	_, pytorch := runtime.LookupEnv(slices.Concat(s.Environ, spec.Command.Env), "PYTORCH_VERSION")
	if s.Options.PyTorch != nil {
		pytorch = *s.Options.PyTorch
	}
	if pytorch {
		s.addPyTorchEnv(&spec)
	}
	return spec
}

// container is what Job and Pyxis have in common. The variables in overrides win over the image's.
func (s Step) container(image origin.Config, overrides []string) runtime.Spec {
	o := s.Options
	spec := runtime.Spec{
		Root: runtime.HoldOptions{
			Tree: s.Tree, Layer: s.Layer, Scratch: s.Scratch, WritableSize: s.WritableSize, ReadOnly: o.ReadOnly(),
			RemapRoot: o.RemapRoot,
		},
	}
	s.Site.Apply(&spec.Root)
	_ = spec.Root.Show(s.HostPaths, "") // only a list of binds can be invalid

	if s.home() != "" && o.RemapRoot {
		spec.Root.Binds = append(spec.Root.Binds, runtime.Bind{Source: s.home(), Target: "/root", Optional: true})
	}
	chosen := slices.Concat(spec.Root.Binds, o.Binds, s.Images)
	shared := s.Shared.Binds(chosen)
	spec.Root.Binds = runtime.OrderBinds(slices.Concat(shared, chosen))
	spec.Tasks.Uses = s.usedPaths(shared)

	env := slices.Concat(image.Env, s.Site.Env(image.Env))
	_, hasHome := runtime.LookupEnv(env, "HOME")
	if o.RemapRoot {
		env = append(env, "HOME=/root")
	} else if home := runtime.Getenv(s.Environ, "HOME"); home != "" && !hasHome {
		env = append(env, "HOME="+home)
	}
	for _, name := range o.Env {
		if value, ok := runtime.LookupEnv(s.Environ, name); ok {
			overrides = append(overrides, name+"="+value)
		}
	}
	spec.Command.Env = append(env, overrides...)
	spec.Root.Caches = cacheDirs(image.Env, slices.Concat(s.Environ, overrides), spec.Command.Env)
	spec.Root.Drivers = s.Site.DriversFor(spec.Command.Env, s.Environ)
	spec.Root.Drivers.PMILibrary = s.Tasks.PMILibrary

	startup := runtime.Startup{Login: o.Pyxis, Overrides: overrides} // enroot starts a login shell
	if o.Entrypoint {
		startup.Entrypoint = entrypoint(image.Entrypoint)
	}
	if startup.Login || IsApptainer(image) || len(startup.Entrypoint) > 0 {
		spec.Startup = &startup
	}
	return spec
}

// usedPaths returns the paths that the user's mounts and shared directories make differ between the host and the container.
func (s Step) usedPaths(shared []runtime.Bind) (paths []string) {
	for _, b := range slices.Concat(shared, s.Options.Binds) {
		source := path.Clean(b.Source)
		if source != b.Target || b.ReadOnly {
			paths = append(paths, b.Target)
		}
		if source != b.Target && !b.Tmpfs {
			paths = append(paths, source)
		}
	}
	for _, b := range s.Images {
		paths = append(paths, b.Target)
	}
	return paths
}

// workdir returns the working directory that the user asked for, or "". A relative one starts at base.
func (s Step) workdir(base string) string {
	if dir := s.Options.Workdir; dir == "" || path.IsAbs(dir) {
		return dir
	}
	return path.Join(base, s.Options.Workdir)
}

// addPyTorchEnv sets what torch.distributed's env:// initialization reads, with the values of enroot's Slurm hook.
// Except for the ranks, a value from the job or the image is kept.
func (s Step) addPyTorchEnv(spec *runtime.Spec) {
	if s.Tasks.Total == 0 {
		return
	}
	env := spec.Command.Env
	setDefault := func(name, value string) {
		if _, ok := runtime.LookupEnv(slices.Concat(s.Environ, env), name); !ok {
			env = append(env, name+"="+value)
		}
	}
	const firstPort = 61000 // above Linux's ephemeral ports
	setDefault("MASTER_ADDR", s.Tasks.FirstHost)
	setDefault("MASTER_PORT", strconv.FormatUint(firstPort+s.Tasks.JobNumber%(65536-firstPort), 10))
	setDefault("WORLD_SIZE", strconv.Itoa(s.Tasks.Total))
	if s.Tasks.Total > s.Nodes {
		setDefault("OMP_NUM_THREADS", "1")
	}
	spec.Command.Env = without(env, "RANK", "LOCAL_RANK")
	spec.Tasks.Copy = []string{"RANK=" + s.Tasks.RankVar, "LOCAL_RANK=" + s.Tasks.LocalRankVar}
}
