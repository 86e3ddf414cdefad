package userfile

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// A Location is where a path leads on one node. It is zero if that is unknown.
type Location struct {
	RealPath []byte // JSON would alter a string that is not UTF-8
	LocalID  string `json:",omitempty"` // unique among nodes; only on a node's own disk
	Inode    uint64 `json:",omitempty"` // only on a file system that gives all its clients the same
	// Mounts describes what is mounted below the path.
	Mounts []string `json:",omitempty"`
	// Exits are where some entries of a directory lead, by their quoted names.
	Exits map[string]Location `json:",omitempty"`
}

// Locate returns the Location of a path and of some entries below it, as user or, if that is nil, as the process.
func Locate(ctx context.Context, path string, user *User, exits ...string) Location {
	w := newWorkers(ctx, user)
	defer w.stop()
	var l Location
	err := w.call(ctx, func() (err error) {
		l, err = locate(path)
		if len(exits) > 0 {
			l.Exits = map[string]Location{}
		}
		for _, name := range exits {
			_, _ = os.Stat(path + "/" + name + "/.")                    // triggers an automount, as listing it has
			l.Exits[strconv.Quote(name)], _ = locate(path + "/" + name) // zero if it leads nowhere
		}
		l.Mounts = mountsBelow(string(l.RealPath))
		return err
	})
	if err != nil {
		return Location{}
	}
	return l
}

// DiffersHere reports whether this node has other files at a path than the node that has located it.
func (l Location) DiffersHere(ctx context.Context, path string, user *User) bool {
	if l.RealPath == nil {
		return false
	}
	var exits []string
	for quoted := range l.Exits {
		name, _ := strconv.Unquote(quoted)
		exits = append(exits, name)
	}
	here := Locate(ctx, path, user, exits...)
	return here.RealPath != nil && !l.matches(here)
}

// matches allows for a node that exports its own disk to others.
func (l Location) matches(other Location) bool {
	return agree(l.LocalID, other.LocalID) && agree(l.Inode, other.Inode) && bytes.Equal(l.RealPath, other.RealPath) &&
		slices.Equal(l.Mounts, other.Mounts) && maps.EqualFunc(l.Exits, other.Exits, Location.matches)
}

// agree reports whether two values are equal, or one is unknown.
func agree[T comparable](a, b T) bool {
	var unknown T
	return a == b || a == unknown || b == unknown
}

func mountsBelow(dir string) (list []string) {
	if dir == "" {
		return nil
	}
	mounts, _ := mountinfo.GetMounts(mountinfo.PrefixFilter(dir)) // without /proc, only the exits tell
	for _, m := range mounts {
		if m.Mountpoint != dir && m.FSType != "autofs" {
			list = append(list, fmt.Sprintf("%q %q", m.Mountpoint, m.Root))
		}
	}
	slices.Sort(list)
	return slices.Compact(list)
}

func locate(path string) (Location, error) {
	resolved, err := filepath.EvalSymlinks(path)
	if err != nil || !filepath.IsAbs(resolved) { // a file on a web server has no path
		return Location{}, err
	}
	f, err := openReal(nil, resolved, unix.O_PATH)
	if err != nil {
		return Location{}, err
	}
	defer f.Close()
	if hasLocalInodeNumbers(f) {
		return Location{RealPath: []byte(resolved)}, nil
	}
	var st unix.Stat_t
	statErr := unix.Fstat(int(f.Fd()), &st)
	if !hostpath.KindOfStatfs(statfs(f)).IsLocal() {
		return Location{RealPath: []byte(resolved), Inode: st.Ino}, statErr
	}
	boot, err := hostpath.BootID()
	return Location{RealPath: []byte(resolved), LocalID: fmt.Sprintf("%s %d %d", boot, st.Dev, st.Ino)}, errors.Join(statErr, err)
}
