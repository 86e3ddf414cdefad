// Package jobopts parses the container options of a job. One table (table.go) defines their three spellings:
// --image-KEY and pyxis's --container-... in Slurm, and -o muster.KEY in Flux.
//
// The plug-ins do not interpret options. They pass them on as a list of settings, which Parse applies in order.
package jobopts

import (
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"unicode"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/runtime"
)

// Options describe a step's container. The zero value has the defaults.
type Options struct {
	Image    string // as the user wrote it; not validated
	Ready    control.Ready
	Pull     control.Pull // empty: the setting "pull" applies
	Binds    []runtime.Bind
	Mounts   []Mount
	Workdir  string
	Env      []string // names of variables that keep the job's value
	Name     string
	NameMode string // "create": must not exist yet; "exec": must be running; anything else: either
	Save     string

	Writable                  *bool // nil: see ReadOnly
	HideHome, RemapRoot       bool
	Entrypoint, EntrypointLog bool
	PyTorch                   *bool // nil: only if Pyxis is set and the image defines PYTORCH_VERSION

	HostScript bool // see AllowsScript

	// Pyxis is set if the container was selected in pyxis's spelling, and so follows pyxis's conventions.
	Pyxis bool

	dir string // base of relative bind sources
}

// ReadOnly reports whether the root file system is read-only. By default, only a container that keeps its writes or follows pyxis is writable.
func (o Options) ReadOnly() bool {
	if o.Writable != nil {
		return !*o.Writable
	}
	return o.Name == "" && o.Save == "" && !o.Pyxis
}

// A Setting is one option as the user spelled it: "image-bind", "no-container-remap-root" or "muster.bind".
// An empty value means true for a boolean.
type Setting struct{ Name, Value string }

func (s Setting) negated() bool { return strings.HasPrefix(s.Name, "no-") }
func (s Setting) pyxis() bool   { return strings.Contains(s.Name, "container-") }

// label is the option's name in messages.
func (s Setting) label() string {
	if strings.HasPrefix(s.Name, "muster.") {
		return s.Name
	}
	return "--" + s.Name
}

// option returns the table's row for s, or nil.
func (s Setting) option() *option {
	name := strings.TrimPrefix(s.Name, "no-")
	for i := range table {
		opt := &table[i]
		known := name != "" && (name == opt.slurm() || name == opt.pyxis) || opt.key != "" && s.Name == "muster."+opt.key
		if known && (opt.negatable || !s.negated()) {
			return opt
		}
	}
	return nil
}

// Is reports whether s sets one of the options with the given keys, in any spelling.
func (s Setting) Is(keys ...string) bool {
	opt := s.option()
	return opt != nil && slices.Contains(keys, opt.key)
}

// Has reports whether any of the settings has one of the given keys.
func Has(settings []Setting, keys ...string) bool {
	return slices.ContainsFunc(settings, func(s Setting) bool { return s.Is(keys...) })
}

// maxEncoded is the size limit of an encoded list, in bytes.
const maxEncoded = 64 << 10

// Decode parses a list in the form that travels in environment variables: NAME=VALUE&..., percent-encoded.
func Decode(encoded string) (settings []Setting, err error) {
	if len(encoded) > maxEncoded {
		return nil, fmt.Errorf("container options exceed %d bytes", maxEncoded)
	}
	for item := range strings.SplitSeq(encoded, "&") {
		if item == "" {
			continue
		}
		name, value, _ := strings.Cut(item, "=")
		if value, err = url.PathUnescape(value); err != nil {
			return nil, fmt.Errorf("container option %.40q: %w", name, err)
		}
		settings = append(settings, Setting{name, value})
	}
	return settings, nil
}

// Encode is the inverse of Decode.
func Encode(settings []Setting) string {
	var b strings.Builder
	for _, s := range settings {
		b.WriteString(s.Name + "=" + strings.ReplaceAll(url.QueryEscape(s.Value), "+", "%20") + "&")
	}
	return b.String()
}

// Flags converts options written as on Slurm's command line, with or without the leading dashes.
func Flags(flags []string) (settings []Setting) {
	for _, flag := range flags {
		name, value, _ := strings.Cut(strings.TrimPrefix(flag, "--"), "=")
		settings = append(settings, Setting{name, value})
	}
	return settings
}

// Inherit returns a step's settings after its job's. A step that selects its own container inherits neither the job's
// image nor the name and file under which that one is kept.
func Inherit(job, step []Setting) []Setting {
	if Has(step, "image") {
		job = slices.DeleteFunc(slices.Clone(job), func(s Setting) bool { return s.Is("image", "name", "save") })
	}
	return slices.Concat(job, step)
}

// Inherits reports whether a step takes the option "name" or "save" from its job.
func Inherits(job, step []Setting, key string) bool {
	return Has(job, key) && !Has(step, key) && !Has(step, "image")
}

// PyxisEnv returns the settings in ENROOT_* and PYXIS_CONTAINER_* variables, for options that given does not set.
func PyxisEnv(getenv func(string) string, given []Setting) (settings []Setting) {
	add := func(name, variable string) {
		if s := (Setting{name, getenv(variable)}); s.Value != "" && !Has(given, s.option().key) {
			settings = append(settings, s)
		}
	}
	add("container-mount-home", "ENROOT_MOUNT_HOME")
	add("container-remap-root", "ENROOT_REMAP_ROOT")
	add("container-writable", "ENROOT_ROOTFS_WRITABLE")
	for _, opt := range table {
		if opt.pyxis != "" {
			add(opt.pyxis, "PYXIS_"+strings.ToUpper(strings.ReplaceAll(opt.pyxis, "-", "_")))
		}
	}
	return settings
}

// CheckConflicts rejects opposite flags on one command line.
func CheckConflicts(settings []Setting) error {
	for i, a := range settings {
		if a.Value != "" {
			continue
		}
		for _, b := range settings[:i] {
			if b.Name == "no-"+a.Name || a.Name == "no-"+b.Name ||
				a.Is("readonly") && b.Is("writable") || a.Is("writable") && b.Is("readonly") {
				return fmt.Errorf("%s contradicts %s", a.label(), b.label())
			}
		}
	}
	return nil
}

// Parse applies settings in order: lists accumulate, and otherwise the last value wins. Relative bind sources are
// resolved against dir. An unknown or invalid setting is an error.
func Parse(settings []Setting, dir string) (Options, error) {
	o := Options{Ready: control.Mounted, dir: dir}
	for _, s := range settings {
		if err := o.apply(s); err != nil {
			return o, fmt.Errorf("%.60s=%.200q: %w", s.label(), s.Value, err)
		}
	}
	return o, nil
}

func (o *Options) apply(s Setting) error {
	opt := s.option()
	switch {
	case opt == nil:
		return errors.New("unknown option")
	case opt.arg != "" && s.Value == "":
		return errors.New("needs a value")
	case strings.ContainsFunc(s.Value, unicode.IsControl):
		return errors.New("contains a control character")
	case opt.key == "image" || opt.key == "name" && o.Image == "":
		o.Pyxis = s.pyxis()
	}
	return opt.set(o, s)
}
