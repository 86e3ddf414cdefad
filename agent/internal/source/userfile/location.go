package userfile

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

const zfsMagic = 0x2fc12fc1

// localTypes are the file systems that only one node has.
var localTypes = []uint32{
	unix.EXT4_SUPER_MAGIC, unix.XFS_SUPER_MAGIC, unix.BTRFS_SUPER_MAGIC, unix.F2FS_SUPER_MAGIC, zfsMagic,
	unix.TMPFS_MAGIC, unix.RAMFS_MAGIC, unix.OVERLAYFS_SUPER_MAGIC,
}

// A Location is where a path leads on one node. It is zero if that is unknown.
type Location struct {
	RealPath []byte // JSON would alter a string that is not UTF-8
	LocalID  string `json:",omitempty"` // unique among nodes; only on a node's own disk
}

// Differs reports whether two nodes have different files at a path. A node's own disk may be what it exports to others.
func (l Location) Differs(other Location) bool {
	if l.RealPath == nil || other.RealPath == nil {
		return false
	}
	return !bytes.Equal(l.RealPath, other.RealPath) || l.LocalID != "" && other.LocalID != "" && l.LocalID != other.LocalID
}

// Locate returns the Location of a path, as user or, if that is nil, as the process.
func Locate(ctx context.Context, path string, user *User) Location {
	w := newWorkers(ctx, user)
	defer w.stop()
	var l Location
	err := w.call(ctx, func() (err error) {
		l, err = locate(path)
		return err
	})
	if err != nil {
		return Location{}
	}
	return l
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
	if !fileSystemIs(f, localTypes...) {
		return Location{RealPath: []byte(resolved)}, nil
	}
	var st unix.Stat_t
	statErr := unix.Fstat(int(f.Fd()), &st)
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return Location{[]byte(resolved), fmt.Sprintf("%.36s %d %d", boot, st.Dev, st.Ino)}, errors.Join(statErr, err)
}
