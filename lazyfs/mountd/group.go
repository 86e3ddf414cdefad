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

// A group is a control group for the processors that the processes of one mount have for themselves, where this host lets them: all
// their threads together get as much of a busy processor as one program beside them, however many inflate. It is of ordinary
// weight, since readers wait for those in it.
//
// Version 1 has it below the group that the mount was made in. Version 2 allows that for groups without processes only: so it is
// where systemd has delegated one (Delegate= and DelegateSubgroup= in the agent's unit), beside the agent's. Elsewhere, and for users, there is
// none, and nothing is said of it.
type group struct {
	Dir  string `json:"dir"`  // empty: none
	Home string `json:"home"` // where its maker was before
}

const groupPrefix = "muster-mount-"

// newGroup makes a group and joins it.
func newGroup() group {
	above, home, v2 := groupsPlace()
	if home == "" {
		return group{}
	}
	if strings.HasPrefix(filepath.Base(home), groupPrefix) {
		return group{} // somebody in a mount's group mounts: he is bounded already
	}
	if v2 {
		delegated := make([]byte, 1)
		if n, err := unix.Getxattr(above, "trusted.delegate", delegated); err != nil || n != 1 || delegated[0] != '1' {
			return group{}
		}
		if os.WriteFile(filepath.Join(above, "cgroup.subtree_control"), []byte("+cpu"), 0) != nil {
			return group{}
		}
	}
	removeOldGroups()
	g := group{Dir: filepath.Join(above, fmt.Sprint(groupPrefix, os.Getpid())), Home: home}
	for range 5 { // another mount that is being made may take it for an old one before it is joined
		if g.join() == nil {
			return g
		}
	}
	_ = unix.Rmdir(g.Dir)
	return group{}
}

// groupsPlace is the directory that groups made from here lie in, and that of this process's own group, empty when there is none.
func groupsPlace() (above, home string, v2 bool) {
	cgroups, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", "", false
	}
	mounts, err := os.ReadFile("/proc/self/mountinfo")
	if err != nil {
		return "", "", false
	}
	home, v2 = processorGroup(string(cgroups), string(mounts))
	if v2 {
		return filepath.Dir(home), home, v2
	}
	return home, home, v2
}

// removeOldGroups removes what mounts whose processes were all killed have left.
func removeOldGroups() {
	above, home, _ := groupsPlace()
	if home == "" {
		return
	}
	old, _ := filepath.Glob(filepath.Join(above, groupPrefix+"*"))
	for _, dir := range old {
		removeGroup(dir)
	}
}

// removeGroup removes a group unless somebody lives in it. Who has closed all that he had may still be on his way out of it.
func removeGroup(dir string) {
	for end := time.Now().Add(time.Second); errors.Is(unix.Rmdir(dir), unix.EBUSY) && leaving(dir) && time.Now().Before(end); {
		time.Sleep(time.Millisecond)
	}
}

// leaving reports whether all processes in a group are ending. Those of other process namespaces are not listed: whoever is not seen lives.
func leaving(dir string) bool {
	b, _ := os.ReadFile(filepath.Join(dir, "cgroup.procs"))
	pids := strings.Fields(string(b))
	return len(pids) > 0 && !slices.ContainsFunc(pids, func(pid string) bool {
		args, err := os.ReadFile(filepath.Join("/proc", pid, "cmdline"))
		return len(args) > 0 || err != nil && pid == "0" // a process that is ending has no memory, and so none
	})
}

// join moves this process into g, which is made when nobody is in it; its children begin there.
func (g group) join() error {
	if g.Dir == "" {
		return nil
	}
	_ = os.Mkdir(g.Dir, 0o755)
	return enter(g.Dir)
}

// end removes g, which this process is the last in.
func (g group) end() {
	if g.Dir == "" || enter(g.Home) != nil {
		return
	}
	removeGroup(g.Dir)
}

func enter(dir string) error { return os.WriteFile(filepath.Join(dir, "cgroup.procs"), []byte("0"), 0) }

// processorGroup is the directory of the control group that bounds what a process gets of processors, by its /proc/self/cgroup and
// /proc/self/mountinfo; empty when it cannot be seen from here. v2 says of which version it is.
func processorGroup(cgroups, mounts string) (dir string, v2 bool) {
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

// has says whether word is one of a list with commas.
func has(list, word string) bool { return strings.Contains(","+list+",", ","+word+",") }
