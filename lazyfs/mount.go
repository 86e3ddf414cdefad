package lazyfs

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/internal/jobenv"
)

// Subtype is the FUSE subtype of muster's mounts, which /proc/mounts shows as "fuse.muster".
const Subtype = "muster"

// MountOptions configure a mount. Every mount, privileged or not, is read-only, nosuid and nodev, and the kernel checks
// permissions (default_permissions).
type MountOptions struct {
	// Name is shown as "muster#Name" in the first column of /proc/mounts, which all users can read. The default is "image".
	Name string
	// AllowOther gives other users access to the mount, as root's mounts need. fusermount3 allows it for unprivileged
	// users only with user_allow_other in /etc/fuse.conf.
	AllowOther bool
	// Context is an SELinux context for every file, passed to the kernel as it is; empty for none.
	Context string
	// Passthrough asks the kernel for passthrough of files (HasBacking says when that is worth it).
	Passthrough bool
	// ACL makes the kernel enforce POSIX ACLs, which costs a request for each inode that a non-owner accesses.
	ACL bool `json:",omitempty"`
	// Helper forces mounting by fusermount3 also where mount(2) would do.
	Helper bool
}

// ErrNoFUSE means that this node cannot mount FUSE file systems in its current configuration.
var ErrNoFUSE = errors.New("FUSE is not usable here")

const helperTimeout = 20 * time.Second

// Mount mounts a new FUSE connection on dir and returns its descriptor, on which Negotiate must be called next. A
// process with CAP_SYS_ADMIN in its user namespace uses mount(2); others use fusermount3. The descriptor is in blocking
// mode and close-on-exec.
func Mount(ctx context.Context, dir string, o MountOptions) (*os.File, error) {
	abs, err := hostpath.Abs(dir)
	if err != nil {
		return nil, err
	}
	if mayMount() && !o.Helper {
		return mountDirect(abs, o)
	}
	return mountHelper(ctx, abs, o)
}

// mayMount reports whether this process has CAP_SYS_ADMIN, be it root or in a user namespace of its own.
func mayMount() bool {
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var data [2]unix.CapUserData
	return unix.Capget(&header, &data[0]) == nil && data[0].Effective&(1<<unix.CAP_SYS_ADMIN) != 0
}

func (o MountOptions) source() string {
	// A control character would break /proc/mounts' readers, a comma or backslash fusermount3's parser.
	clean := strings.Map(func(r rune) rune {
		if r <= ' ' || r == ',' || r == '\\' || r == 0x7f {
			return '_'
		}
		return r
	}, cmp.Or(o.Name, "image"))
	return "muster#" + clean
}

func mountDirect(dir string, o MountOptions) (*os.File, error) {
	var st unix.Stat_t
	if err := unix.Stat(dir, &st); err != nil {
		return nil, &os.PathError{Op: "mount", Path: dir, Err: err}
	}
	if st.Mode&unix.S_IFMT != unix.S_IFDIR {
		return nil, &os.PathError{Op: "mount", Path: dir, Err: unix.ENOTDIR}
	}
	fd, err := unix.Open("/dev/fuse", unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		remedy := "load the fuse module"
		if errors.Is(err, fs.ErrPermission) {
			remedy = "give it mode 0666"
		}
		return nil, fmt.Errorf("%w: open /dev/fuse: %w; ask an administrator to %s", ErrNoFUSE, err, remedy)
	}
	data := fmt.Sprintf("fd=%d,rootmode=%o,user_id=%d,group_id=%d,default_permissions", fd, st.Mode&unix.S_IFMT, os.Geteuid(), os.Getegid())
	if o.AllowOther {
		data += ",allow_other"
	}
	if o.Context != "" {
		data += `,context="` + o.Context + `"`
	}
	const flags = unix.MS_RDONLY | unix.MS_NOSUID | unix.MS_NODEV
	if err := unix.Mount(o.source(), dir, "fuse."+Subtype, flags, data); err != nil {
		unix.Close(fd)
		if errors.Is(err, unix.ENOSPC) { // here ENOSPC means too many mounts, not a full disk
			err = fmt.Errorf("%w: too many mounts; ask an administrator to raise the sysctl fs.mount-max", ErrNoFUSE)
		}
		if errors.Is(err, unix.EPERM) || errors.Is(err, unix.ENODEV) {
			err = fmt.Errorf("%w: %w", ErrNoFUSE, err)
		}
		return nil, &os.PathError{Op: "mount", Path: dir, Err: err}
	}
	return os.NewFile(uintptr(fd), "/dev/fuse"), nil
}

// mountHelper lets fusermount3 mount and receives the descriptor from it over a socket whose number it
// finds in _FUSE_COMMFD.
func mountHelper(ctx context.Context, dir string, o MountOptions) (*os.File, error) {
	bin, err := helper()
	if err != nil {
		return nil, err
	}
	if err := mayMountOn(dir); err != nil {
		return nil, &os.PathError{Op: "mount", Path: dir, Err: err}
	}
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, os.NewSyscallError("socketpair", err)
	}
	ours, theirs := os.NewFile(uintptr(pair[0]), "fusermount3"), os.NewFile(uintptr(pair[1]), "fusermount3")
	defer ours.Close()
	opts := "ro,nosuid,nodev,default_permissions,subtype=" + Subtype + ",fsname=" + o.source()
	if o.AllowOther {
		opts += ",allow_other"
	}
	if o.Context != "" {
		opts += `,context="` + o.Context + `"`
	}
	ctx, cancel := context.WithTimeout(ctx, helperTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, bin, "-o", opts, "--", dir)
	cmd.Env = []string{"_FUSE_COMMFD=3", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL=C"}
	cmd.ExtraFiles = []*os.File{theirs}
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	err = cmd.Run()
	theirs.Close()
	if err != nil {
		return nil, fmt.Errorf("%w: mount %s: %s: %w", ErrNoFUSE, dir, strings.TrimSpace(stderr.String()), err)
	}
	buf, oob := make([]byte, 4), make([]byte, unix.CmsgSpace(4))
	_, n, _, _, err := unix.Recvmsg(int(ours.Fd()), buf, oob, unix.MSG_CMSG_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("receive descriptor from fusermount3: %w", err)
	}
	msgs, err := unix.ParseSocketControlMessage(oob[:n])
	if err != nil || len(msgs) != 1 {
		return nil, fmt.Errorf("fusermount3 sent no descriptor: %v", err)
	}
	fds, err := unix.ParseUnixRights(&msgs[0])
	if err != nil || len(fds) != 1 {
		return nil, fmt.Errorf("fusermount3 sent no descriptor: %v", err)
	}
	if err := syscall.SetNonblock(fds[0], false); err != nil {
		unix.Close(fds[0])
		return nil, os.NewSyscallError("setnonblock", err)
	}
	return os.NewFile(uintptr(fds[0]), "/dev/fuse"), nil
}

// mayMountOn applies fusermount3's checks of the mount point in advance, because a failure of fusermount3 does not
// distinguish a bad directory from unusable FUSE.
func mayMountOn(dir string) error {
	var st unix.Stat_t
	err := unix.Stat(dir, &st)
	if err == nil {
		err = unix.Access(dir, unix.W_OK)
	}
	if err == nil && st.Mode&unix.S_ISVTX != 0 && int(st.Uid) != os.Getuid() {
		err = unix.EPERM
	}
	if errors.Is(err, fs.ErrPermission) {
		err = fmt.Errorf("%w: the mount point must be a directory that you can write to", err)
	}
	return err
}

func helper() (string, error) {
	for _, name := range []string{"fusermount3", "fusermount"} {
		if p, err := exec.LookPath(jobenv.Program(name)); err == nil {
			return p, nil
		}
	}
	return "", fmt.Errorf("%w: mounting requires root or fusermount3 (package fuse3)", ErrNoFUSE)
}

// Unmount unmounts dir. If the mount is still in use, Unmount detaches it and reports busy: the mount disappears from
// the namespace, and ends when its last user is done.
func Unmount(ctx context.Context, dir string) (busy bool, err error) {
	abs, err := hostpath.Abs(dir)
	if err != nil {
		return false, err
	}
	if os.Geteuid() == 0 {
		err = unix.Unmount(abs, unix.UMOUNT_NOFOLLOW)
		if errors.Is(err, unix.EBUSY) && UnbindFiles(abs) > 0 {
			err = unix.Unmount(abs, unix.UMOUNT_NOFOLLOW)
		}
		if errors.Is(err, unix.EBUSY) {
			busy = true
			err = unix.Unmount(abs, unix.MNT_DETACH|unix.UMOUNT_NOFOLLOW)
		}
		if err == nil || !errors.Is(err, unix.EPERM) {
			return busy, wrapPath("umount", abs, err)
		}
	}
	bin, err := helper()
	if err != nil {
		return false, err
	}
	ctx, cancel := context.WithTimeout(ctx, helperTimeout)
	defer cancel()
	run := func(args ...string) error {
		cmd := exec.CommandContext(ctx, bin, args...)
		cmd.Env = []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL=C"}
		out, err := cmd.CombinedOutput()
		if err != nil {
			return fmt.Errorf("umount %s: %s: %w", abs, strings.TrimSpace(string(out)), err)
		}
		return nil
	}
	if err := run("-u", "--", abs); err == nil {
		return false, nil
	}
	return true, run("-u", "-z", "--", abs)
}

func wrapPath(op, path string, err error) error {
	if err == nil {
		return nil
	}
	return &os.PathError{Op: op, Path: path, Err: err}
}

// A Connection is a mount as the kernel knows it.
type Connection struct {
	Major, Minor uint32 // the device number of its files; Minor also names /sys/fs/fuse/connections/Minor
	Source       string // the first column of /proc/mounts
	User         uint32 // the UID that mounted it and runs its processes
}

// Dead reports whether dir is a muster mount whose connection no process holds open any more.
func Dead(dir string) bool {
	if _, err := Mounted(dir); err != nil {
		return false
	}
	err := unix.Statfs(dir, new(unix.Statfs_t))
	// Statfs fails with ECONNABORTED instead of ENOTCONN if it is still waiting when the last process holding the connection exits.
	return errors.Is(err, unix.ENOTCONN) || errors.Is(err, unix.ECONNABORTED)
}

// Mounted looks up the mount on dir in this process's mount namespace. It does not access the mount, so it works even
// if the server is dead. The error matches fs.ErrNotExist if dir is not a muster mount.
func Mounted(dir string) (Connection, error) {
	abs, err := hostpath.Abs(dir)
	if err != nil {
		return Connection{}, err
	}
	b, err := os.ReadFile("/proc/self/mountinfo")
	if err != nil {
		return Connection{}, err
	}
	found := Connection{}
	err = notMounted(abs)
	for line := range strings.Lines(string(b)) {
		c, at, ok := parseMountinfo(line)
		if ok && at == abs {
			found, err = c, nil // the last one is on top
		}
	}
	return found, err
}

// notMounted is the error for a directory that is not a muster mount.
type notMounted string

func (dir notMounted) Error() string        { return "no muster mount at " + string(dir) }
func (dir notMounted) Is(target error) bool { return target == fs.ErrNotExist }

// parseMountinfo reads one line of /proc/self/mountinfo, if it is a mount of ours. Other lines are not parsed: a node
// may have thousands, and some exceed the parser's length limit.
func parseMountinfo(line string) (c Connection, dir string, ok bool) {
	if !strings.Contains(line, " - fuse."+Subtype+" ") {
		return c, "", false
	}
	mounts, err := mountinfo.GetMountsFromReader(strings.NewReader(line), mountinfo.FSTypeFilter("fuse."+Subtype))
	if err != nil || len(mounts) != 1 {
		return c, "", false
	}
	m := mounts[0]
	c = Connection{Major: uint32(m.Major), Minor: uint32(m.Minor), Source: m.Source}
	for o := range strings.SplitSeq(m.VFSOptions, ",") {
		if id, ok := strings.CutPrefix(o, "user_id="); ok {
			n, err := strconv.ParseUint(id, 10, 32)
			if err != nil {
				return c, "", false
			}
			c.User = uint32(n)
		}
	}
	return c, m.Mountpoint, true
}

// SetReadahead sets the kernel's read-ahead size for c through sysfs, because the FUSE protocol can only lower it from
// 128 KiB. It requires root in the initial user namespace.
func (c Connection) SetReadahead(bytes int) error {
	return os.WriteFile(fmt.Sprintf("/sys/class/bdi/%d:%d/read_ahead_kb", c.Major, c.Minor), []byte(strconv.Itoa(bytes>>10)), 0)
}

// Abort aborts the connection of the mount on dir and detaches the mount. Pending and later operations on it fail.
func Abort(dir string) error {
	return wrapPath("umount", dir, unix.Unmount(dir, unix.MNT_FORCE|unix.MNT_DETACH|unix.UMOUNT_NOFOLLOW))
}
