package hostpath

import (
	"cmp"
	"math"
	"os"
	"unsafe"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"
)

// From linux/quota.h.
const (
	getQuota              = 0x800007 << 8
	userQuota, groupQuota = 0, 1
	quotaBlock            = 1024
)

// diskQuota is struct if_dqblk.
type diskQuota struct {
	hardBlocks, softBlocks, usedBytes uint64
	_                                 [6]uint64
}

// left counts up to the soft limit, which becomes a hard one after its grace period.
func (q diskQuota) left() int64 {
	limit := cmp.Or(q.softBlocks, q.hardBlocks)
	if limit == 0 || limit > math.MaxInt64/quotaBlock {
		return math.MaxInt64
	}
	return max(0, int64(limit)*quotaBlock-int64(q.usedBytes))
}

// QuotaLeft returns how many more bytes the quotas of this user and of dir's group allow there. It is math.MaxInt64 if the kernel knows of
// no limit, as on most network file systems. Project quotas show in statfs instead.
func QuotaLeft(dir string) int64 {
	fd, err := unix.Open(dir, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return math.MaxInt64
	}
	defer unix.Close(fd)
	var st unix.Stat_t
	if err := unix.Fstat(fd, &st); err != nil {
		return math.MaxInt64
	}
	return min(readQuota(fd, st.Dev, userQuota, uint32(os.Geteuid())).left(), readQuota(fd, st.Dev, groupQuota, st.Gid).left())
}

// readQuota returns no limits after an error.
func readQuota(fd int, device uint64, kind uintptr, id uint32) (q diskQuota) {
	_, _, errno := unix.Syscall6(unix.SYS_QUOTACTL_FD, uintptr(fd), getQuota|kind, uintptr(id), uintptr(unsafe.Pointer(&q)), 0, 0)
	if errno != unix.ENOSYS || unix.Major(device) == 0 {
		return q
	}
	mounts, _ := mountinfo.GetMounts(nil) // before Linux 5.14, the call takes the block device
	if m := mountOfDevice(mounts, device); m != nil {
		source, _ := unix.BytePtrFromString(m.Source)
		_, _, _ = unix.Syscall6(unix.SYS_QUOTACTL, getQuota|kind, uintptr(unsafe.Pointer(source)), uintptr(id), uintptr(unsafe.Pointer(&q)), 0, 0)
	}
	return q
}
