package jobopts

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
)

// An option is one row of the table that all spellings share.
type option struct {
	key       string // -o muster.KEY in Flux, --image-KEY in Slurm
	pyxis     string // pyxis's name for it, if any
	arg       string // placeholder in help; empty for a boolean
	negatable bool   // has a --no- form
	help      string
	set       func(o *Options, s Setting) error
}

var table = []option{
	{
		key: "image", pyxis: "container-image", arg: "IMAGE",
		help: "run in this image: a registry reference or a file; 'none' runs on the host",
		set:  func(o *Options, s Setting) error { o.Image = s.Value; return nil },
	},
	{
		key: "bind", pyxis: "container-mounts", arg: "SRC[:DST[:FLAGS]],...",
		help: "bind-mount host paths; flags are joined by '+'", set: (*Options).addBinds,
	},
	{
		key: "mount", arg: "IMAGE:/PATH,...",
		help: "mount a directory, an OCI artifact or another image, read-only", set: list((*Options).addMount),
	},
	{
		key: "ready", arg: "LEVEL", help: "how much of the image to wait for: mounted, warm or complete",
		set: func(o *Options, s Setting) (err error) { o.Ready, err = control.ParseReady(s.Value); return err },
	},
	{
		key: "pull", arg: "POLICY", help: "when to ask the registry what a tag means: always, missing or never",
		set: func(o *Options, s Setting) (err error) { o.Pull, err = control.ParsePull(s.Value); return err },
	},
	{
		key: "workdir", pyxis: "container-workdir", arg: "PATH", help: "working directory in the container",
		set: func(o *Options, s Setting) error { o.Workdir = s.Value; return nil },
	},
	{
		key: "env", pyxis: "container-env", arg: "NAME,...",
		help: "variables whose value in the job overrides the image's", set: list((*Options).addEnv),
	},
	{
		key: "name", pyxis: "container-name", arg: "NAME",
		help: "keep what is written for the job's other steps that use this name", set: (*Options).setName,
	},
	{
		key: "save", pyxis: "container-save", arg: "PATH",
		help: "save the container as a squashfs file when the step ends", set: (*Options).setSave,
	},
	{
		key: "writable", pyxis: "container-writable", help: "allow writes to the image; unless named or saved, they are discarded",
		set: boolean(func(o *Options, v bool) { o.Writable = &v }),
	},
	{
		key: "readonly", pyxis: "container-readonly", help: "make the root file system read-only",
		set: boolean(func(o *Options, v bool) { o.Writable = new(!v) }),
	},
	{
		key: "mount-home", pyxis: "container-mount-home", negatable: true, help: "mount the home directory",
		set: boolean(func(o *Options, v bool) { o.HideHome = !v }),
	},
	{
		key: "remap-root", pyxis: "container-remap-root", negatable: true, help: "appear as root in the container",
		set: boolean(func(o *Options, v bool) { o.RemapRoot = v }),
	},
	{
		key: "entrypoint", pyxis: "container-entrypoint", negatable: true,
		help: "run the image's entrypoint once per node, before the tasks",
		set:  boolean(func(o *Options, v bool) { o.Entrypoint = v }),
	},
	{
		key: "entrypoint-log", pyxis: "container-entrypoint-log", help: "print the entrypoint's output",
		set: boolean(func(o *Options, v bool) { o.EntrypointLog = v }),
	},
	{
		key: "pytorch", negatable: true, help: "set RANK, WORLD_SIZE, MASTER_ADDR and related variables",
		set: boolean(func(o *Options, v bool) { o.PyTorch = &v }),
	},
	{
		key: "host-script", help: "run the batch script although it names no srun and no container",
		set: boolean(func(o *Options, v bool) { o.HostScript = v }),
	},
	{
		pyxis: "container-unshare", arg: "NS,...", help: "not supported",
		set: func(*Options, Setting) error {
			return errors.New("not supported: containers share the node's network, IPC and UTS namespaces")
		},
	},
}

// slurm returns the option's own name in Slurm, or "" if it only has pyxis's.
func (opt *option) slurm() string {
	if opt.key == "image" || opt.key == "" {
		return opt.key
	}
	return "image-" + opt.key
}

func boolean(set func(*Options, bool)) func(*Options, Setting) error {
	return func(o *Options, s Setting) error {
		v, err := units.ParseBool(cmp.Or(s.Value, "true"))
		if err != nil {
			return errors.New("must be true or false")
		}
		set(o, v != s.negated())
		return nil
	}
}

// list calls add for each element of a comma-separated value. As in pyxis, its spelling allows no empty element.
func list(add func(*Options, Setting) error) func(*Options, Setting) error {
	return func(o *Options, s Setting) error {
		for v := range strings.SplitSeq(s.Value, ",") {
			if v == "" && !s.pyxis() {
				continue
			}
			if err := add(o, Setting{s.Name, v}); err != nil {
				return err
			}
		}
		return nil
	}
}

func (o *Options) addEnv(s Setting) error {
	if s.Value == "" || strings.Contains(s.Value, "=") {
		return errors.New("takes names of variables; export their values in the job")
	}
	o.Env = append(o.Env, s.Value)
	return nil
}

func (o *Options) setName(s Setting) error {
	o.Name, o.NameMode, _ = strings.Cut(s.Value, ":")
	if o.Name == "" || len(o.Name) > 200 || strings.Contains(o.Name, "/") || o.Name == "." || o.Name == ".." {
		return errors.New("a name has 1 to 200 characters and is not a path")
	}
	if !slices.Contains([]string{"", "auto", "create", "exec", "no_exec"}, o.NameMode) {
		return errors.New("the flag after the name must be auto, create, exec or no_exec")
	}
	return nil
}

func (o *Options) setSave(s Setting) error {
	if strings.HasSuffix(s.Value, "/") {
		return errors.New("must name a file, not a directory")
	}
	o.Save = s.Value
	return nil
}
