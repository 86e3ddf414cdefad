package entry

import (
	"maps"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
)

// A profile is a named set of host files that jobs use.
type profile struct {
	paths  []string           // glob patterns; mounted at the same path
	driver func(*Entry, node) // adds more on a node that has one of the paths
}

var profiles = map[string]profile{
	"accounts":  {paths: []string{"/etc/passwd", "/etc/group", "/etc/nsswitch.conf", "/run/nscd", "/var/lib/sss/pipes"}},
	"cvmfs":     {paths: []string{"/cvmfs"}},
	"hugepages": {paths: []string{"/dev/hugepages*"}},
	"infiniband": {paths: []string{ // and the other fabrics, and the modules that MPI libraries copy memory with
		"/dev/infiniband", "/dev/cxi*", "/dev/hfi1*", "/dev/gdrdrv", "/dev/xpmem", "/dev/knem",
	}},
	"kfd":   {paths: []string{"/dev/kfd", "/dev/dri"}},
	"munge": {paths: []string{"/run/munge"}},
	"nvidia": {
		paths:  []string{"/dev/nvidia*", "/run/nvidia-persistenced/socket", "/run/nvidia-fabricmanager/socket"},
		driver: (*Entry).addNVIDIA,
	},
	"pmix": {paths: []string{"/var/spool/slurmd", "/var/spool/slurm/d"}}, // the hooks add SlurmdSpoolDir
	"shm":  {paths: []string{"/dev/shm"}},
	// Slurm's client programs need a libc in the image that is as recent as the host's.
	"slurm": {paths: []string{
		"/etc/slurm", "/run/slurm", "/usr/bin/srun", "/usr/bin/sbatch", "/usr/bin/scancel", "/usr/bin/squeue",
		"/usr/bin/sinfo", "/usr/bin/scontrol", "/usr/lib*/slurm", "/usr/lib/*-linux-gnu/slurm*",
		"/usr/lib/*-linux-gnu/libslurm.so*", "/usr/lib*/libslurm.so*",
		"/usr/lib/*-linux-gnu/libmunge.so*", "/usr/lib*/libmunge.so*",
	}},
}

func profileNames() []string { return slices.Sorted(maps.Keys(profiles)) }

// addProfile adds the files of p that this node has, and reports whether it has any.
func (e *Entry) addProfile(p profile) bool {
	paths := thisNode.glob([]string{"/"}, p.paths)
	if len(paths) == 0 {
		return false
	}
	for _, f := range paths { // no container may change the host's configuration, not even root's
		e.addOptional(f, f, strings.HasPrefix(f, "/etc/"))
	}
	if p.driver != nil {
		p.driver(e, thisNode)
	}
	return true
}

// addOptional adds a bind mount unless its target already has one.
func (e *Entry) addOptional(source, target string, readOnly bool) bool {
	if slices.ContainsFunc(e.Binds, func(b runtime.Bind) bool { return b.Target == target }) {
		return false
	}
	e.Binds = append(e.Binds, runtime.Bind{Source: source, Target: target, ReadOnly: readOnly, Optional: true})
	return true
}
