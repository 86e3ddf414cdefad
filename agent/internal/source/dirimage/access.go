package dirimage

import (
	"context"
	"maps"
	"path"
	"slices"
	"syscall"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/internal/hostpath"
)

// sharedBit in the Mode of an Entry stands for the read permission of others that restrict has taken. Their jobs can still
// use the cached file, if they can list it.
const sharedBit = 1 << 17

// restrict returns the mode that a mount shows. It has no ACLs, so the mode must not give more than those do.
func restrict(e userfile.Entry) uint32 {
	mode := e.Mode &^ e.Withheld
	if e.Mode&e.Withheld&syscall.S_IROTH != 0 {
		mode |= sharedBit
	}
	return mode
}

// isShared reports whether all users have the same name for the file's layer.
func (e *Entry) isShared() bool { return e.Mode&(syscall.S_IROTH|sharedBit) != 0 }

// bookkeeping matches the names of what file systems and tools keep for themselves, often as another user.
var bookkeeping = []string{"lost+found", ".Trash-*", ".nfs*", ".locks", "*.incomplete"}

// mayOmit reports whether a tree is of use without a file or directory that its user cannot read.
func (w *walk) mayOmit(name string) bool {
	return w.kind == RootFS || name != "." && matchesAny(bookkeeping, path.Base(name))
}

func matchesAny(patterns []string, name string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool {
		matched, _ := path.Match(pattern, name) // cannot fail, because the patterns are valid
		return matched
	})
}

// isLockFile tells a lock from the likes of poetry.lock, which has content.
func isLockFile(e userfile.Entry) bool { return path.Ext(e.Name) == ".lock" && e.Size == 0 }

// confine makes up for the directories that a mount lacks: those that a lookup of a folder or file passes, also on the way of
// a link. It takes from e the permissions of those who may be unable to pass them. That matters only if others can enter the mount.
func (w *walk) confine(ctx context.Context, f folder, e *userfile.Entry) error {
	if !w.dir.Public() {
		return nil
	}
	real := w.dir.Abs(f.path)
	entrance := real
	if len(f.via) > 0 {
		entrance = f.via[len(f.via)-1]
	}
	searched, err := w.dir.Searched(ctx, entrance)
	if err != nil {
		return err
	}
	maps.DeleteFunc(searched, func(dir string, st userfile.Stat) bool {
		// Skip a directory that contains the link but not its target, because that directory restricts access to the link in the mount too.
		guardsLink := hostpath.Contains(dir, entrance) && !hostpath.Contains(dir, real)
		return guardsLink || st.Mode&0o011 == 0o011
	})
	for _, dir := range searched {
		e.Withheld |= 0o007
		if dir.GID != e.GID || dir.Mode&0o010 == 0 {
			e.Withheld |= 0o070
		}
		if dir.UID != e.UID { // an owner need not be in the file's group
			e.UID = 0
		}
	}
	return nil
}
