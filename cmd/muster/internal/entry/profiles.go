package entry

import (
	"io"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
)

// A profile is a named set of host files that jobs use. All paths are glob patterns. Libraries and programs are only
// looked for on nodes that have one of the paths.
type profile struct {
	paths     []string // mounted at the same path
	libraries []string // names in libraryDirs, mounted read-only in hostLibraries
	programs  []string // names in programDirs, mounted read-only in /usr/bin
}

var profiles = map[string]profile{
	"accounts":   {paths: []string{"/etc/passwd", "/etc/group", "/etc/nsswitch.conf", "/run/nscd", "/var/lib/sss/pipes"}},
	"cvmfs":      {paths: []string{"/cvmfs"}},
	"hugepages":  {paths: []string{"/dev/hugepages*"}},
	"infiniband": {paths: []string{"/dev/infiniband"}},
	"kfd":        {paths: []string{"/dev/kfd", "/dev/dri"}},
	"munge":      {paths: []string{"/run/munge"}},
	"nvidia": {
		paths:     []string{"/dev/nvidia*", "/run/nvidia-persistenced/socket", "/run/nvidia-fabricmanager/socket"},
		libraries: []string{"libcuda.so*", "libcudadebugger.so*", "libnvidia-*.so*", "libnvcuvid.so*", "libnvoptix.so*"},
		programs: []string{
			"nvidia-smi", "nvidia-debugdump", "nvidia-persistenced", "nvidia-cuda-mps-control", "nvidia-cuda-mps-server",
		},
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

// Where drivers install their files, in order of preference.
var (
	libraryDirs = []string{"/usr/lib/*-linux-gnu", "/usr/lib64", "/usr/lib", "/usr/lib64/nvidia"}
	programDirs = []string{"/usr/bin", "/usr/local/bin", "/usr/sbin"}
)

// hostLibraries is where CUDA images expect the driver's libraries.
const hostLibraries = "/usr/local/nvidia/lib64"

func profileNames() []string { return slices.Sorted(maps.Keys(profiles)) }

// addProfile adds the files of p that this node has, and reports whether it has any.
func (e *Entry) addProfile(p profile) bool {
	paths := glob([]string{"/"}, p.paths)
	if len(paths) == 0 {
		return false
	}
	for _, f := range paths { // no container may change the host's configuration, not even root's
		e.addOptional(f, f, strings.HasPrefix(f, "/etc/"))
	}
	for _, f := range glob(libraryDirs, p.libraries) {
		target := path.Join(hostLibraries, path.Base(f))
		if usableLibrary(f) && e.addOptional(f, target, true) {
			e.Drivers.Libraries = append(e.Drivers.Libraries, target)
		}
	}
	for _, f := range glob(programDirs, p.programs) {
		e.addOptional(f, path.Join("/usr/bin", path.Base(f)), true)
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

func glob(dirs, patterns []string) (files []string) {
	for _, dir := range dirs {
		for _, pattern := range patterns {
			found, _ := filepath.Glob(path.Join(dir, pattern)) // the patterns are constants
			files = append(files, found...)
		}
	}
	return files
}

// usableLibrary rejects dangling links, and the 32-bit libraries that drivers install under the same names.
func usableLibrary(file string) bool {
	f, err := os.Open(file)
	if err != nil {
		return false
	}
	defer f.Close()
	var ident [5]byte
	_, _ = io.ReadFull(f, ident[:])
	return string(ident[:]) != "\x7fELF\x01"
}
