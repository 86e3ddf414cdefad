// Package entry resolves the "entry" section of the configuration: the host files, devices and environment variables
// that containers get. Whatever a node lacks is omitted, so that one configuration serves all nodes.
package entry

import (
	"fmt"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/internal/sharedfs"
)

// Config is the "entry" section of the configuration.
type Config struct {
	Profiles  []string `mapstructure:"profiles" help:"named sets of host mounts and devices for containers"`
	Binds     []string `mapstructure:"binds" help:"host paths to bind-mount, as SRC[:DST[:ro]]; missing ones are skipped"`
	Libraries []string `mapstructure:"libraries" help:"host libraries for containers to load: directories, files or patterns"`
	Env       []string `mapstructure:"env" help:"container environment: NAME=VALUE, or a name or pattern to pass through"`
	CDI       []string `mapstructure:"cdi" help:"CDI devices for containers: vendor.com/class=name or vendor.com/class=all"`
	CDIDirs   []string `mapstructure:"cdi-dirs" help:"directories of CDI specifications; later ones take precedence"`
}

// An Entry is a Config resolved on this node.
type Entry struct {
	Binds   []runtime.Bind
	Drivers runtime.Drivers
	env     []string
}

var (
	notOnePath = regexp.MustCompile(`[*?]|\$[A-Za-z_{(]|[,;\s]/|\{.*,.*\}|\[.*\]`)
	envPattern = regexp.MustCompile(`^[^\d\s$,:/][^\s$,:/]*$`)
)

// Check validates c without looking at the node.
func (c Config) Check() error {
	for _, p := range c.Profiles {
		if _, ok := profiles[p]; !ok {
			return fmt.Errorf("entry.profiles has %q: it must be one of %s", p, strings.Join(profileNames(), ", "))
		}
	}
	for _, s := range c.Binds {
		if b, err := runtime.ParseBind(s); err != nil || !filepath.IsAbs(s) || b.Source == "/" {
			return fmt.Errorf("entry.binds has %q: it must be SRC[:DST[:ro]] with absolute paths other than /", s)
		}
	}
	for _, s := range c.Libraries {
		if err := checkLibrary(s); err != nil {
			return err
		}
	}
	if _, err := ExpandEnv(c.Env, nil); err != nil {
		return fmt.Errorf("entry.env: %w", err)
	}
	return nil
}

// Mistakes lists the items that pass Check, but cannot have the effect that was meant.
func (c Config) Mistakes() (list []error) {
	for _, s := range c.Binds {
		if notOnePath.MatchString(s) { // it is skipped as missing
			list = append(list, fmt.Errorf("entry.binds has %q: list each path on its own, without wildcards or variables", s))
		}
	}
	for _, s := range c.Env {
		switch name, _, hasValue := strings.Cut(s, "="); {
		case !envPattern.MatchString(name):
			list = append(list, fmt.Errorf("entry.env has %q: it must be NAME=VALUE, a name or a pattern; quote a value with commas in a list", s))
		case hasValue && strings.ContainsAny(name, "*?["):
			list = append(list, fmt.Errorf("entry.env has %q: a pattern cannot have a value", s))
		}
	}
	for _, s := range c.CDI {
		if !qualified(s) {
			list = append(list, fmt.Errorf("entry.cdi has %q: it must be vendor.com/class=name or vendor.com/class=all", s))
		}
	}
	return list
}

// Unbound returns the shared file systems that containers do not get.
func (c Config) Unbound(mounts []sharedfs.Mount) []sharedfs.Mount {
	bound := []string{"/tmp", "/var/tmp"}
	for _, name := range c.Profiles {
		bound = append(bound, profiles[name].paths...)
	}
	for _, s := range c.Binds {
		source, _, _ := strings.Cut(s, ":")
		bound = append(bound, source)
	}
	return sharedfs.Outside(mounts, bound)
}

// Resolve finds what c names on this node. Patterns in c.Env select from environ.
func (c Config) Resolve(environ []string) (Entry, error) { return c.ResolveWithGPUs(environ, GPUs{}) }

// ResolveWithGPUs is like Resolve, but a GPU request replaces the GPUs that c names.
func (c Config) ResolveWithGPUs(environ []string, gpus GPUs) (e Entry, err error) {
	for _, name := range c.Profiles {
		if !gpus.requested() || !slices.Contains(gpuProfiles, name) {
			e.addProfile(profiles[name])
		}
	}
	for _, s := range c.Binds {
		b, err := runtime.ParseBind(s)
		if err != nil {
			return e, fmt.Errorf("entry.binds: %w", err)
		}
		b.Optional = true
		e.Binds = append(e.Binds, b)
	}
	for _, pattern := range c.Libraries {
		e.addLibraries(pattern)
	}
	if e.env, err = ExpandEnv(c.Env, environ); err != nil {
		return e, fmt.Errorf("entry.env: %w", err)
	}
	err = e.addDevices(c, gpus, environ)
	return e, err
}

// Env returns the variables that override those of the image. LD_LIBRARY_PATH only changes if the image sets it.
func (e Entry) Env(image []string) []string {
	if dirs := e.libraryPath(image); dirs != "" {
		return append([]string{"LD_LIBRARY_PATH=" + dirs}, e.env...)
	}
	return slices.Clone(e.env)
}

// Apply adds e to the root file system of a job step.
func (e Entry) Apply(o *runtime.HoldOptions) {
	o.Drivers = e.Drivers
	for _, b := range e.Binds {
		switch {
		case b == runtime.Bind{Source: b.Source, Target: b.Source, Optional: true}:
			o.Optional = append(o.Optional, b.Source) // not mounted again if a parent directory is
		case !isRequiredDevice(b): // a step has the host's /dev
			o.Binds = append(o.Binds, b)
		}
	}
}

// CheckDevices fails if the node lacks a device that Apply leaves to the host's /dev.
func (e Entry) CheckDevices() error {
	for _, b := range e.Binds {
		if isRequiredDevice(b) {
			if _, err := os.Stat(b.Source); err != nil {
				return err
			}
		}
	}
	return nil
}

func isRequiredDevice(b runtime.Bind) bool {
	return b == runtime.Bind{Source: b.Source, Target: b.Source} && strings.HasPrefix(b.Source, "/dev/")
}

// ExpandEnv turns settings into variables. Each is NAME=VALUE, or a name or glob pattern that selects from environ.
func ExpandEnv(settings, environ []string) (env []string, err error) {
	for _, s := range settings {
		pattern, _, hasValue := strings.Cut(s, "=")
		if pattern == "" {
			return nil, fmt.Errorf("%q has no name", s)
		}
		if hasValue {
			env = append(env, s)
			continue
		}
		if _, err := path.Match(pattern, ""); err != nil {
			return nil, fmt.Errorf("%q: %w", s, err)
		}
		for _, kv := range environ {
			name, _, _ := strings.Cut(kv, "=")
			if ok, _ := path.Match(pattern, name); ok {
				env = append(env, kv)
			}
		}
	}
	return env, nil
}
