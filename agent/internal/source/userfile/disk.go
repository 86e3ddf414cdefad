package userfile

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	"golang.org/x/sys/unix"
)

const zfsMagic = 0x2fc12fc1

// localTypes are the file systems that only one node has.
var localTypes = []uint32{
	unix.EXT4_SUPER_MAGIC, unix.XFS_SUPER_MAGIC, unix.BTRFS_SUPER_MAGIC, unix.F2FS_SUPER_MAGIC, zfsMagic,
	unix.TMPFS_MAGIC, unix.RAMFS_MAGIC, unix.OVERLAYFS_SUPER_MAGIC,
}

// LocalID returns a name for a file or directory on the node's own disk that no other node's has. It is empty on other
// file systems, and after an error.
func LocalID(ctx context.Context, path string, user *User) string {
	w := newWorkers(ctx, user)
	defer w.stop()
	var id string
	err := w.call(ctx, func() error {
		var fs unix.Statfs_t
		if err := unix.Statfs(path, &fs); err != nil || !slices.Contains(localTypes, uint32(fs.Type)) {
			return err
		}
		var st unix.Stat_t
		statErr := unix.Stat(path, &st)
		boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
		id = fmt.Sprintf("%.36s %d %d", boot, st.Dev, st.Ino)
		return errors.Join(statErr, err)
	})
	if err != nil {
		return ""
	}
	return id
}
