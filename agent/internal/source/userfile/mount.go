package userfile

import (
	"crypto/rand"
	"fmt"
	"os"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// The file systems that keep real change times, but only in seconds.
const (
	lustreMagic = 0x0bd00bd0
	beegfsMagic = 0x19830326
)

const loopMajor = 7

// A Mount tells file systems apart whose files could be equal in all their attributes. It is zero for most.
type Mount struct {
	ID    string // valid on this node only
	Image bool   // the file system is an image, such as a squashfs
}

// mountOf returns Stat.Mount. Users cannot set a change time, except in a file system image, whose next release may then
// have the same paths, inode numbers, sizes and times. Such times are whole seconds.
func (w *workers) mountOf(f *os.File, st *unix.Statx_t) Mount {
	if st.Mode&syscall.S_IFMT == syscall.S_IFREG {
		if v := w.volumeOf(f, unix.Mkdev(st.Dev_major, st.Dev_minor)); v.memoryID != "" {
			return Mount{ID: v.memoryID}
		}
	}
	if st.Ctime.Nsec != 0 {
		return Mount{}
	}
	key := [3]uint64{uint64(st.Dev_major), uint64(st.Dev_minor), st.Mnt_id}
	if known, ok := w.mounts.Load(key); ok {
		return known.(Mount)
	}
	var m Mount
	if !fileSystemIs(f, lustreMagic, beegfsMagic) {
		m = Mount{ID: identifyMount(st), Image: statfs(f).Bfree == 0 || st.Dev_major == loopMajor}
	}
	first, _ := w.mounts.LoadOrStore(key, m)
	return first.(Mount)
}

// identifyMount returns a name that no other mount has had, on any node. Device numbers and ordinary mount IDs are reused.
func identifyMount(st *unix.Statx_t) string {
	boot, err := hostpath.BootID()
	if err != nil {
		return rand.Text()
	}
	if st.Mask&unix.STATX_MNT_ID_UNIQUE != 0 { // since Linux 6.8
		return fmt.Sprintf("%s mount %d", boot, st.Mnt_id)
	}
	device := fmt.Sprint(st.Dev_major, ":", st.Dev_minor)
	switch st.Dev_major {
	case 0: // FUSE and NFS have this entry for as long as they are mounted, and sysfs does not reuse inode numbers
		info, err := os.Lstat("/sys/class/bdi/" + device)
		if err == nil {
			return fmt.Sprintf("%s bdi %d", boot, info.Sys().(*syscall.Stat_t).Ino)
		}
	case loopMajor:
		sequence, err := os.ReadFile("/sys/dev/block/" + device + "/diskseq")
		if err == nil {
			return fmt.Sprintf("%s disk %q", boot, sequence)
		}
	}
	return rand.Text()
}
