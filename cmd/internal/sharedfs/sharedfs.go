// Package sharedfs finds a node's shared file systems. Only Contains can block on an unresponsive file server. The other functions read
// only mount tables and the symbolic links in /.
package sharedfs

import (
	"cmp"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/moby/sys/mountinfo"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// A Mount is the path of a shared file system, or a link to it.
type Mount struct {
	Path string
	Type string // as in /proc/mounts
}

var (
	// systemTrees are never a place for results, even on a diskless node that has them on NFS.
	systemTrees = []string{
		"/bin", "/boot", "/dev", "/efi", "/etc", "/lib", "/lib64", "/proc", "/root", "/run", "/sbin", "/sys", "/usr/bin",
		"/usr/include", "/usr/lib", "/usr/lib64", "/usr/libexec", "/usr/sbin", "/usr/share", "/usr/src", "/var/cache",
		"/var/lib", "/var/log", "/var/mail", "/var/run", "/var/spool",
	}
	systemParents = []string{"/", "/opt", "/usr", "/usr/local", "/var"}
)

// Mounted returns the shared file systems that are mounted now.
func Mounted() []Mount { return withLinks(mounted(), "/") }

// Contains reports whether a path leads into one of the mounted shared file systems.
func Contains(path string) bool { return hostpath.AnyContains(Paths(Mounted()), hostpath.Real(path)) }

// Configured also returns those in /etc/fstab, which a node image has not mounted.
func Configured() []Mount {
	fstab, _ := os.ReadFile("/etc/fstab") // optional
	return withLinks(append(mounted(), parseFstab(string(fstab))...), "/")
}

func mounted() (all []Mount) {
	mounts, _ := mountinfo.GetMounts(nil) // without /proc, nothing is known
	for _, m := range mounts {
		if hostpath.KindOfMount(m.FSType, m.Source, m.VFSOptions) == hostpath.Shared {
			all = append(all, Mount{m.Mountpoint, m.FSType})
		}
	}
	return all
}

func parseFstab(text string) (all []Mount) {
	for line := range strings.Lines(text) {
		f := strings.Fields(line)
		if len(f) >= 3 && !strings.HasPrefix(f[0], "#") && filepath.IsAbs(f[1]) && hostpath.KindOfMount(f[2], f[0], "") == hostpath.Shared {
			all = append(all, Mount{filepath.Clean(strings.ReplaceAll(f[1], `\040`, " ")), f[2]})
		}
	}
	return all
}

// withLinks adds the links in root that lead into one of the mounts, such as /scratch to /lustre/scratch. It leaves out
// system directories and mounts inside others, and sorts by path.
func withLinks(mounts []Mount, root string) (all []Mount) {
	isSystem := func(m Mount) bool {
		return slices.Contains(systemParents, m.Path) || hostpath.AnyContains(systemTrees, m.Path)
	}
	mounts = slices.DeleteFunc(mounts, isSystem)
	if len(mounts) == 0 {
		return nil
	}
	entries, _ := os.ReadDir(root)
	for _, e := range entries {
		if e.Type() != os.ModeSymlink {
			continue
		}
		target, _ := os.Readlink(filepath.Join(root, e.Name()))
		if i := slices.IndexFunc(mounts, func(m Mount) bool { return hostpath.Contains(m.Path, filepath.Join("/", target)) }); i >= 0 {
			mounts = append(mounts, Mount{"/" + e.Name(), mounts[i].Type})
		}
	}
	slices.SortStableFunc(mounts, func(a, b Mount) int { return cmp.Compare(a.Path, b.Path) })
	for _, m := range mounts {
		if !isSystem(m) && !hostpath.AnyContains(Paths(all), m.Path) {
			all = append(all, m)
		}
	}
	return all
}

// Paths returns the path of each mount.
func Paths(mounts []Mount) (paths []string) {
	for _, m := range mounts {
		paths = append(paths, m.Path)
	}
	return paths
}

// Outside returns the mounts that are in none of dirs.
func Outside(mounts []Mount, dirs []string) []Mount {
	return slices.DeleteFunc(slices.Clone(mounts), func(m Mount) bool {
		return slices.ContainsFunc(dirs, func(dir string) bool { return hostpath.Contains(filepath.Clean(dir), m.Path) })
	})
}

// HidesImage reports whether images keep their own software where m is, so that binding it could replace that.
func (m Mount) HidesImage() bool {
	return m.Path == "/home" || hostpath.AnyContains([]string{"/opt", "/usr/local"}, m.Path)
}
