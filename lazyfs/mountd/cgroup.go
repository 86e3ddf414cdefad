package mountd

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"
)

// A cgroup is the CPU cgroup of one mount's processes. Under contention, all their threads together get the CPU share
// of one competing program, however many are decompressing. It has the default weight, because readers wait for these
// processes.
//
// With cgroup v1, it is a child of the cgroup in which the mount was created. Cgroup v2 allows that only for cgroups
// without processes, so there it is a sibling of the agent's cgroup in a subtree that systemd has delegated (Delegate=
// and DelegateSubgroup= in the agent's unit). In other cases, and for unprivileged users, the mount silently runs
// without one.
type cgroup struct {
	Dir  string `json:"dir"`  // empty if the mount has no cgroup
	Home string `json:"home"` // the cgroup that its creator came from
}

const cgroupPrefix = "muster-mount-"

// newCgroup creates a cgroup and moves this process into it. It returns the zero value if that is not possible.
func newCgroup() cgroup {
	above, home, v2 := cgroupDirs()
	if home == "" {
		return cgroup{}
	}
	if strings.HasPrefix(filepath.Base(home), cgroupPrefix) {
		return cgroup{} // already limited by another mount's cgroup
	}
	if v2 {
		delegated := make([]byte, 1)
		if n, err := unix.Getxattr(above, "trusted.delegate", delegated); err != nil || n != 1 || delegated[0] != '1' {
			return cgroup{}
		}
		if os.WriteFile(filepath.Join(above, "cgroup.subtree_control"), []byte("+cpu"), 0) != nil {
			return cgroup{}
		}
	}
	removeStaleCgroups()
	g := cgroup{Dir: filepath.Join(above, fmt.Sprint(cgroupPrefix, os.Getpid())), Home: home}
	for range 5 { // a concurrent mount may remove it as stale before it is joined
		if g.join() == nil {
			return g
		}
	}
	_ = unix.Rmdir(g.Dir)
	return cgroup{}
}

// cgroupDirs returns the directory in which to create mount cgroups, and that of this process's own cgroup. home is
// empty if there is none.
func cgroupDirs() (above, home string, v2 bool) {
	cgroups, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", "", false
	}
	mounts, err := os.ReadFile("/proc/self/mountinfo")
	if err != nil {
		return "", "", false
	}
	home, v2 = cpuCgroup(string(cgroups), string(mounts))
	if v2 {
		return filepath.Dir(home), home, v2
	}
	return home, home, v2
}

// removeStaleCgroups removes the cgroups left by mounts whose processes were all killed.
func removeStaleCgroups() {
	above, home, _ := cgroupDirs()
	if home == "" {
		return
	}
	old, _ := filepath.Glob(filepath.Join(above, cgroupPrefix+"*"))
	for _, dir := range old {
		removeCgroup(dir)
	}
}

// removeCgroup removes a cgroup unless it is in use. It waits briefly for exiting processes, which can still be members
// after they have closed their descriptors.
func removeCgroup(dir string) {
	for end := time.Now().Add(time.Second); errors.Is(unix.Rmdir(dir), unix.EBUSY) && allExiting(dir) && time.Now().Before(end); {
		time.Sleep(time.Millisecond)
	}
}

// allExiting reports whether all processes in a cgroup are exiting. Processes in other PID namespaces cannot be
// inspected, and are assumed to be running.
func allExiting(dir string) bool {
	b, _ := os.ReadFile(filepath.Join(dir, "cgroup.procs"))
	pids := strings.Fields(string(b))
	return len(pids) > 0 && !slices.ContainsFunc(pids, func(pid string) bool {
		args, err := os.ReadFile(filepath.Join("/proc", pid, "cmdline"))
		return len(args) > 0 || err != nil && pid == "0" // an exiting process has released its memory, so its cmdline is empty
	})
}

// join moves this process into g, creating g if needed. Child processes inherit it.
func (g cgroup) join() error {
	if g.Dir == "" {
		return nil
	}
	_ = os.Mkdir(g.Dir, 0o755)
	return enter(g.Dir)
}

// remove leaves g and removes it. This process should be its last member.
func (g cgroup) remove() {
	if g.Dir == "" || enter(g.Home) != nil {
		return
	}
	removeCgroup(g.Dir)
}

func enter(dir string) error { return os.WriteFile(filepath.Join(dir, "cgroup.procs"), []byte("0"), 0) }

// cpuCgroup returns the directory of a process's CPU cgroup, given its /proc/self/cgroup and /proc/self/mountinfo. dir
// is empty if the cgroup is not visible in this mount namespace. v2 reports whether it belongs to cgroup v2.
func cpuCgroup(cgroups, mounts string) (dir string, v2 bool) {
	var path string // in the hierarchy
	for line := range strings.Lines(cgroups) {
		f := strings.SplitN(strings.TrimSpace(line), ":", 3) // ID, controllers, path
		if len(f) != 3 {
			continue
		}
		if f[0] == "0" && path == "" {
			path, v2 = f[2], true
		} else if has(f[1], "cpu") {
			path, v2 = f[2], false
		}
	}
	all, err := mountinfo.GetMountsFromReader(strings.NewReader(mounts), nil)
	if err != nil || path == "" {
		return "", v2
	}
	for _, m := range all {
		if v2 && m.FSType != "cgroup2" || !v2 && (m.FSType != "cgroup" || !has(m.VFSOptions, "cpu")) {
			continue
		}
		if in, ok := strings.CutPrefix(path, strings.TrimSuffix(m.Root, "/")); ok {
			return filepath.Join(m.Mountpoint, in), v2
		}
	}
	return "", v2
}

// has reports whether a comma-separated list contains word.
func has(list, word string) bool { return strings.Contains(","+list+",", ","+word+",") }
