package runtime

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// A Bind shows a file or directory of the host in the image.
type Bind struct {
	Source   string // absolute
	Target   string // absolute, in the image; made when missing
	ReadOnly bool
	Optional bool // left out where the host has no Source, or not for this user

	NoExec       bool
	NonRecursive bool // without the mounts below Source
	Tmpfs        bool // an empty tmpfs; there is no Source
	// TmpfsOptions are mount options such as size=1g, each followed by a comma.
	TmpfsOptions string `json:",omitempty"`
}

func (b Bind) String() string {
	s := b.Source + ":" + b.Target
	if b.ReadOnly {
		s += ":ro"
	}
	return s
}

// maxLinks bounds the symbolic links followed in one path, as the kernel does.
const maxLinks = 40

// beneath opens path as a process whose root is root would, with O_PATH: symbolic links and ".." never
// lead out. With missing set the last element, and directories on the way, are made when they are not
// there: a directory, or an empty file.
//
// openat2(2) would do most of this from Linux 5.6 on; RHEL 8 has 4.18.
func beneath(root, path string, missing missing) (*os.File, error) {
	top, err := openPath(unix.AT_FDCWD, root, 0)
	if err != nil {
		return nil, err
	}
	stack := []*os.File{top}
	defer func() { closeFiles(stack) }()
	todo := split(path)
	for links := 0; len(todo) > 0; {
		name := todo[0]
		todo = todo[1:]
		if name == ".." {
			if len(stack) > 1 {
				_ = stack[len(stack)-1].Close()
				stack = stack[:len(stack)-1]
			}
			continue
		}
		at := int(stack[len(stack)-1].Fd())
		f, err := openPath(at, name, unix.O_NOFOLLOW)
		if errors.Is(err, unix.ENOENT) && missing != missingFails {
			if len(todo) > 0 || missing == missingDir {
				err = unix.Mkdirat(at, name, 0o755)
			} else {
				err = makeFile(at, name)
			}
			if err == nil || errors.Is(err, unix.EEXIST) { // another rank or step was faster
				f, err = openPath(at, name, unix.O_NOFOLLOW)
			}
		}
		if err != nil {
			return nil, &os.PathError{Op: "open in the image", Path: path, Err: err}
		}
		kind, err := fileType(int(f.Fd()), "")
		if err != nil {
			_ = f.Close()
			return nil, &os.PathError{Op: "stat in the image", Path: path, Err: err}
		}
		if kind != unix.S_IFLNK {
			stack = append(stack, f)
			continue
		}
		_ = f.Close()
		if links++; links > maxLinks {
			return nil, &os.PathError{Op: "open in the image", Path: path, Err: unix.ELOOP}
		}
		buf := make([]byte, unix.PathMax)
		n, err := unix.Readlinkat(at, name, buf)
		if err != nil {
			return nil, &os.PathError{Op: "readlink in the image", Path: path, Err: err}
		}
		target := string(buf[:n])
		if strings.HasPrefix(target, "/") {
			closeFiles(stack[1:])
			stack = stack[:1]
		}
		todo = append(split(target), todo...)
	}
	last := stack[len(stack)-1]
	stack = stack[:len(stack)-1]
	return last, nil
}

// missing says what beneath makes of a last element that is not there.
type missing int

const (
	missingFails missing = iota
	missingDir
	missingFile
)

func openPath(at int, name string, flags int) (*os.File, error) {
	fd, err := unix.Openat(at, name, unix.O_PATH|unix.O_CLOEXEC|flags, 0)
	if err != nil {
		return nil, err
	}
	return os.NewFile(uintptr(fd), name), nil
}

// fileType returns the S_IFMT bits of name in the directory at, or of at itself if name is empty. It uses cached
// attributes, so that a network file system whose server is down blocks only the programs that use it.
func fileType(at int, name string) (uint16, error) {
	var st unix.Statx_t
	err := unix.Statx(at, name, unix.AT_EMPTY_PATH|unix.AT_NO_AUTOMOUNT|unix.AT_STATX_DONT_SYNC, unix.STATX_TYPE, &st)
	return st.Mode & unix.S_IFMT, err
}

func makeFile(at int, name string) error {
	fd, err := unix.Openat(at, name, unix.O_CREAT|unix.O_EXCL|unix.O_WRONLY|unix.O_CLOEXEC, 0o644)
	if err != nil {
		return err
	}
	return unix.Close(fd)
}

func split(path string) (names []string) {
	for name := range strings.SplitSeq(path, "/") {
		if name != "" && name != "." {
			names = append(names, name)
		}
	}
	return names
}

// proc is the name of an open file that any call taking a path understands.
func proc(f *os.File) string { return fmt.Sprintf("/proc/self/fd/%d", f.Fd()) }

// openBeneath opens a regular file of the image for reading.
func openBeneath(root, path string) (*os.File, error) {
	at, err := beneath(root, path, missingFails)
	if err != nil {
		return nil, err
	}
	defer at.Close()
	if st, err := at.Stat(); err != nil || !st.Mode().IsRegular() {
		return nil, &os.PathError{Op: "read in the image", Path: path, Err: unix.EINVAL}
	}
	return os.Open(proc(at))
}

// readBeneath reads at most limit bytes of a regular file of the image.
func readBeneath(root, path string, limit int64) ([]byte, error) {
	f, err := openBeneath(root, path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, limit))
}

// limits are what a mount is not allowed: attributes of mount_setattr(2).
type limits uint64

const (
	readOnly limits = unix.MOUNT_ATTR_RDONLY
	noSuid   limits = unix.MOUNT_ATTR_NOSUID
	noDev    limits = unix.MOUNT_ATTR_NODEV
	noExec   limits = unix.MOUNT_ATTR_NOEXEC
)

// limits of a bind: for users what is shown of the host gives no rights, and has devices only where they belong.
func (s *stage) limits(b Bind) (l limits) {
	if b.ReadOnly {
		l |= readOnly
	}
	if b.NoExec {
		l |= noExec
	}
	if s.user {
		l |= noSuid
		if b.Source != "/dev" && !strings.HasPrefix(b.Source, "/dev/") {
			l |= noDev
		}
	}
	return l
}

// showBinds makes the bind mounts, whose sources openSources has opened.
func (s *stage) showBinds() error {
	// While it is unbindable, the private tmpfs does not come along with a bind mount of the host's /tmp.
	if err := mountFS("", s.dir, "", unix.MS_UNBINDABLE, ""); err != nil {
		return os.NewSyscallError("mount", err)
	}
	software := s.hiddenSoftware()
	for i, b := range s.spec.Binds {
		err := s.placeBind(b, s.sources[b.Source])
		for _, dir := range software[i] {
			if err == nil {
				err = s.showSoftware(b, dir)
			}
		}
		if b.Optional && noMountPoint(err) {
			continue // an image where that place cannot be made goes without
		}
		if err != nil {
			return fmt.Errorf("bind %s: %w", b, err)
		}
	}
	return os.NewSyscallError("mount", mountFS("", s.dir, "", unix.MS_PRIVATE, ""))
}

func noMountPoint(err error) bool {
	return errors.Is(err, unix.EROFS) || errors.Is(err, unix.EACCES) || errors.Is(err, unix.ENOTDIR) || errors.Is(err, unix.ELOOP)
}

const localtime = "/etc/localtime"

func (s *stage) mountBind(b Bind, src *os.File) error {
	switch {
	case b.Tmpfs:
		if err := s.at(b.Target, "tmpfs", "tmpfs", 0, b.TmpfsOptions); err != nil {
			return err
		}
		return limitAt(s.root, b.Target, s.limits(b))
	case src == nil:
		return nil
	case b == Bind{Source: localtime, Target: localtime, Optional: true}:
		// The image's is a link, so a mount would change the zone that it points to, usually UTC.
		zone, err := os.ReadFile(proc(src))
		if err != nil {
			return err
		}
		return s.replaceFile(localtime, zone)
	case b.NonRecursive:
		return bindWith(s.root, src, b.Target, unix.MS_BIND, s.limits(b))
	}
	return bindInto(s.root, src, b.Target, s.limits(b))
}

// bindPath binds a path of the stage's own mount namespace to target in the root.
func (s *stage) bindPath(source, target string, l limits) error {
	src, err := os.OpenFile(source, unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer src.Close()
	return bindInto(s.root, src, target, l)
}

// bindInto binds the open file src, and what is mounted below it, to target beneath root.
func bindInto(root string, src *os.File, target string, l limits) error {
	return bindWith(root, src, target, unix.MS_BIND|unix.MS_REC, l)
}

func bindWith(root string, src *os.File, target string, flags uintptr, l limits) error {
	source, err := fileType(int(src.Fd()), "")
	if err != nil {
		return &os.PathError{Op: "stat", Path: src.Name(), Err: err}
	}
	kind := missingFile
	if source == unix.S_IFDIR {
		kind = missingDir
	}
	at, err := beneath(root, target, kind)
	if err != nil {
		return err
	}
	defer at.Close()
	if err := mountFS(proc(src), proc(at), "", flags, ""); err != nil {
		return &os.PathError{Op: "bind mount on", Path: target, Err: err}
	}
	return limitAt(root, target, l)
}

// limitAt limits the topmost mount on target.
func limitAt(root, target string, l limits) error {
	if l == 0 {
		return nil
	}
	on, err := beneath(root, target, missingFails)
	if err != nil {
		return err
	}
	defer on.Close()
	return limit(on, l)
}

// limit limits the mount at f, and those below it where the kernel can (5.12).
func limit(f *os.File, l limits) error {
	err := unix.MountSetattr(int(f.Fd()), "", unix.AT_EMPTY_PATH|unix.AT_RECURSIVE, &unix.MountAttr{Attr_set: uint64(l)})
	if err == nil {
		return nil
	}
	return remount(f, l)
}

// remount limits only the mount at f.
func remount(f *os.File, l limits) error {
	// Flags that came with the mount must be named again, or a user namespace may not remount.
	var fs unix.Statfs_t
	if err := unix.Fstatfs(int(f.Fd()), &fs); err != nil {
		return err
	}
	flags := uintptr(unix.MS_REMOUNT | unix.MS_BIND)
	for _, same := range []struct {
		l      limits
		st, ms uintptr
	}{
		{readOnly, unix.ST_RDONLY, unix.MS_RDONLY},
		{noSuid, unix.ST_NOSUID, unix.MS_NOSUID},
		{noDev, unix.ST_NODEV, unix.MS_NODEV},
		{noExec, unix.ST_NOEXEC, unix.MS_NOEXEC},
		{0, unix.ST_NOATIME, unix.MS_NOATIME},
		{0, unix.ST_NODIRATIME, unix.MS_NODIRATIME},
		{0, unix.ST_RELATIME, unix.MS_RELATIME},
	} {
		if uintptr(fs.Flags)&same.st != 0 || l&same.l != 0 {
			flags |= same.ms
		}
	}
	return mountFS("", proc(f), "", flags, "")
}
