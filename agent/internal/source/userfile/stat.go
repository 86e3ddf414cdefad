package userfile

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// A Version describes the content of a file in terms that its copies can share.
type Version struct {
	Size    int64
	ModTime int64 // Unix nanoseconds
}

// An Inode is what users cannot set. It leaves out the device, whose number differs between the nodes that share a file
// system.
type Inode struct {
	Number     uint64
	ChangeTime int64 // Unix nanoseconds
}

// A Stat is the state of a file.
type Stat struct {
	Version
	Inode
	Mode     uint32 // with the type bits of stat(2)
	UID, GID uint32
	Links    uint32
	Mount    Mount
}

// Type returns the type bits of the mode, such as syscall.S_IFREG.
func (s Stat) Type() uint32 { return s.Mode & syscall.S_IFMT }

// Identity describes the version of the file at a real path.
func (s Stat) Identity(path string) string {
	id := fmt.Sprintf("%q %d %d %v", path, s.Number, s.ChangeTime, s.Version)
	if s.Mount.ID != "" {
		id += " on " + s.Mount.ID
	}
	return id
}

func (s Stat) stamp() stamp { return stamp{s.ChangeTime, s.Mount.ID} }

// stat describes an open file as its server has it now. With fstat, NFS and FUSE would answer from their caches.
func (w *workers) stat(f *os.File) (Entry, error) {
	var st unix.Statx_t
	var err error
	if closed := control(f, func(fd int) { err = statx(fd, &st) }); closed != nil {
		return Entry{}, closed
	}
	if err != nil {
		return Entry{}, &os.PathError{Op: "stat", Path: f.Name(), Err: err}
	}
	if st.Mask&unix.STATX_BTIME == 0 {
		st.Btime = unix.StatxTimestamp{}
	}
	return Entry{
		Name: filepath.Base(f.Name()), Device: unix.Mkdev(st.Dev_major, st.Dev_minor), Rdev: unix.Mkdev(st.Rdev_major, st.Rdev_minor),
		allocated: int64(st.Blocks) * 512, born: nanoseconds(st.Btime),
		Stat: Stat{
			Version: Version{int64(st.Size), nanoseconds(st.Mtime)}, Inode: Inode{st.Ino, nanoseconds(st.Ctime)},
			Mode: uint32(st.Mode), UID: st.Uid, GID: st.Gid, Links: st.Nlink, Mount: w.mountOf(f, &st),
		},
	}, nil
}

// nanoseconds clamps a time to the years 1677 to 2262.
func nanoseconds(t unix.StatxTimestamp) int64 {
	const limit = math.MaxInt64/int64(time.Second) - 1
	return min(max(t.Sec, -limit), limit)*int64(time.Second) + int64(t.Nsec)
}

func statx(fd int, st *unix.Statx_t) error {
	var err error = unix.EINTR
	for err == unix.EINTR {
		err = unix.Statx(fd, "", unix.AT_EMPTY_PATH|unix.AT_STATX_FORCE_SYNC, unix.STATX_BASIC_STATS|unix.STATX_BTIME|unix.STATX_MNT_ID_UNIQUE, st)
	}
	if err != unix.ENOSYS && err != unix.EPERM { // as from a seccomp filter
		return err
	}
	var old unix.Stat_t
	err = unix.Fstat(fd, &old)
	*st = unix.Statx_t{
		Ino: old.Ino, Size: uint64(old.Size), Blocks: uint64(old.Blocks), Nlink: uint32(old.Nlink),
		Mode: uint16(old.Mode), Uid: old.Uid, Gid: old.Gid,
		Mtime:     unix.StatxTimestamp{Sec: old.Mtim.Sec, Nsec: uint32(old.Mtim.Nsec)},
		Ctime:     unix.StatxTimestamp{Sec: old.Ctim.Sec, Nsec: uint32(old.Ctim.Nsec)},
		Dev_major: unix.Major(old.Dev), Dev_minor: unix.Minor(old.Dev), Rdev_major: unix.Major(old.Rdev), Rdev_minor: unix.Minor(old.Rdev),
	}
	return err
}

// maxSkew is how far the clocks of a cluster's nodes may differ. Beyond it, Slurm's and Flux's authentication fails too.
const maxSkew = 5 * time.Minute

// lastAwaited is the change time, in whole seconds, for which this process has last waited.
var lastAwaited atomic.Int64

// AwaitClockTick waits until a further write to a new file would change its timestamps.
//
// Lustre stores timestamps in whole seconds, taken from the writer's clock. This node cannot tell whether that second is over on the
// writer's clock, so AwaitClockTick waits a full second.
func (i Inode) AwaitClockTick() {
	const tick = 20 * time.Millisecond
	changed := time.Unix(0, i.ChangeTime)
	switch age := time.Since(changed); {
	case changed.Nanosecond() == 0 && age.Abs() < maxSkew && lastAwaited.Load() != changed.Unix():
		time.Sleep(time.Second + tick)
		lastAwaited.Store(changed.Unix())
	case age.Abs() < tick:
		time.Sleep(tick - age)
	}
}
