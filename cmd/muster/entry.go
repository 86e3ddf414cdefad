package main

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/agent/runtime/cdi"
)

// A profile is something that jobs use of their host, by name. Paths may be patterns.
type profile struct {
	paths     []string // shown at the same place
	libraries []string // shown, read-only, in hostLibraries, which then comes first in LD_LIBRARY_PATH
}

// profiles are those that come with muster. What a host has not is left out, so that one configuration serves all hosts.
var profiles = map[string]profile{
	"accounts":   {paths: []string{"/etc/passwd", "/etc/group", "/etc/nsswitch.conf", "/run/nscd", "/var/lib/sss/pipes"}},
	"cvmfs":      {paths: []string{"/cvmfs"}},
	"hugepages":  {paths: []string{"/dev/hugepages*"}},
	"infiniband": {paths: []string{"/dev/infiniband"}},
	"kfd":        {paths: []string{"/dev/kfd", "/dev/dri"}},
	"munge":      {paths: []string{"/run/munge"}},
	"nvidia": {
		paths: []string{"/dev/nvidia*", "/run/nvidia-persistenced/socket"},
		libraries: []string{
			"/usr/lib*/libcuda.so*", "/usr/lib*/libnvidia-*.so*", "/usr/lib*/libnvcuvid.so*",
			"/usr/lib/*-linux-gnu/libcuda.so*", "/usr/lib/*-linux-gnu/libnvidia-*.so*", "/usr/lib/*-linux-gnu/libnvcuvid.so*",
		},
	},
	"pmix": {paths: []string{"/var/spool/slurmd", "/var/spool/slurm/d"}}, // and SlurmdSpoolDir, where slurm.conf names another
	"shm":  {paths: []string{"/dev/shm"}},
	// The client's programs need a libc in the image that is as new as the host's.
	"slurm": {paths: []string{
		"/etc/slurm", "/run/slurm", "/usr/bin/srun", "/usr/bin/sbatch", "/usr/bin/scancel", "/usr/bin/squeue", "/usr/bin/sinfo", "/usr/bin/scontrol",
		"/usr/lib*/slurm", "/usr/lib/*-linux-gnu/slurm*", "/usr/lib/*-linux-gnu/libslurm.so*", "/usr/lib*/libslurm.so*", "/usr/lib/*-linux-gnu/libmunge.so*", "/usr/lib*/libmunge.so*",
	}},
}

// hostLibraries is where images for NVIDIA's devices look by themselves.
const hostLibraries = "/usr/local/nvidia/lib64"

// entry is what the configuration shows of this host in an image, in order, and the variables that go over the image's own.
func (a *app) entry(image []string) (binds []runtime.Bind, env []string, err error) {
	c := a.cfg.Entry
	libraries := false
	for _, name := range c.Profiles {
		here := false
		for _, p := range profiles[name].paths {
			found, _ := filepath.Glob(p) // the patterns are ours
			here = here || len(found) > 0
			for _, f := range found { // nobody's container changes the host's configuration, not even root's
				binds = append(binds, runtime.Bind{Source: f, Target: f, ReadOnly: strings.HasPrefix(f, "/etc/"), Optional: true})
			}
		}
		if !here { // nor has this host any use for the libraries, which take long to look for
			continue
		}
		for _, p := range profiles[name].libraries {
			found, _ := filepath.Glob(p)
			for _, f := range found {
				libraries = true
				binds = append(binds, runtime.Bind{Source: f, Target: path.Join(hostLibraries, path.Base(f)), ReadOnly: true, Optional: true})
			}
		}
	}
	for _, s := range c.Binds {
		b, err := runtime.ParseBind(s)
		if err != nil {
			return nil, nil, fmt.Errorf("entry.binds: %w", err)
		}
		b.Optional = true
		binds = append(binds, b)
	}
	if old := lookup(image, "LD_LIBRARY_PATH"); libraries && !slices.Contains(strings.Split(old, ":"), hostLibraries) {
		env = append(env, "LD_LIBRARY_PATH="+strings.TrimSuffix(hostLibraries+":"+old, ":"))
	}
	for _, e := range c.Env {
		more, err := expandEnv(e, os.Environ())
		if err != nil {
			return nil, nil, fmt.Errorf("entry.env: %w", err)
		}
		env = append(env, more...)
	}
	for _, d := range c.CDI {
		e, err := cdi.Find(c.CDIDirs, []string{d})
		if errors.Is(err, cdi.ErrNoKind) {
			continue // a host without such devices
		}
		if err != nil {
			return nil, nil, fmt.Errorf("entry.cdi: %w", err)
		}
		for _, m := range append(e.Nodes, e.Mounts...) {
			binds = append(binds, runtime.Bind{Source: m.Host, Target: m.Container, ReadOnly: m.ReadOnly})
		}
		env = append(env, e.Env...)
	}
	return binds, env, nil
}

func lookup(env []string, name string) string {
	for _, e := range slices.Backward(env) {
		if v, ok := strings.CutPrefix(e, name+"="); ok {
			return v
		}
	}
	return ""
}

// checkEntry looks at what can be wrong without looking at the host.
func checkEntry(c *Config) error {
	for _, p := range c.Entry.Profiles {
		if _, ok := profiles[p]; !ok {
			return usagef("entry.profiles has %q: it must be of %s", p, strings.Join(slices.Sorted(maps.Keys(profiles)), ", "))
		}
	}
	for _, s := range c.Entry.Binds {
		if b, err := runtime.ParseBind(s); err != nil || !filepath.IsAbs(s) || b.Source == "/" {
			return usagef("entry.binds has %q: it must be SRC[:DST[:ro]] with absolute paths beneath /", s)
		}
	}
	for _, e := range c.Entry.Env {
		if _, err := expandEnv(e, nil); err != nil {
			return usagef("entry.env: %w", err)
		}
	}
	return nil
}
