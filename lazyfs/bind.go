package lazyfs

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"
)

// If a file of the image also exists as a plain file on a local disk, that file can be bind-mounted read-only over it.
// Readers then bypass FUSE on any kernel. Those that do not see the bind mount, such as overlayfs, get the same bytes
// from the server.

// MayBindFiles reports whether BindFiles can work in this process.
func MayBindFiles() bool { return mayPassthrough() }

// BindFiles bind-mounts open files, which must all be in one directory, over files of the mount on dir. The keys are
// paths relative to dir. Paths that already have a bind mount are skipped.
func BindFiles(dir string, files map[string]*os.File) error {
	var from string
	for _, f := range files {
		from = filepath.Dir(f.Name())
	}
	if from == "" {
		return nil
	}
	// A bind mount inherits the flags of its source. Setting them afterwards would miss the namespaces that it propagates to.
	view, err := os.MkdirTemp("", "muster-bind-")
	if err != nil {
		return err
	}
	defer os.Remove(view)
	if err := unix.Mount(from, view, "", unix.MS_BIND, ""); err != nil {
		return wrapPath("bind mount", from, err)
	}
	defer unix.Unmount(view, unix.MNT_DETACH) // ignore the error, because nothing else can have unmounted this directory
	if err := unix.Mount("", view, "", unix.MS_REMOUNT|unix.MS_BIND|unix.MS_RDONLY|unix.MS_NOSUID|unix.MS_NODEV, ""); err != nil {
		return wrapPath("remount", view, err)
	}
	for name, f := range files {
		if err := bindFile(dir, name, filepath.Join(view, filepath.Base(f.Name())), f); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

// bindFile mounts source, which must be the same file as f, on name.
func bindFile(dir, name, source string, f *os.File) error {
	src, err := os.OpenFile(source, unix.O_PATH|unix.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer src.Close()
	dst, err := openWithin(dir, name)
	if err != nil {
		return err
	}
	defer unix.Close(dst)
	var want, from, to unix.Stat_t
	var fs unix.Statfs_t
	for _, err := range []error{unix.Fstat(int(f.Fd()), &want), unix.Fstat(int(src.Fd()), &from), unix.Fstat(dst, &to), unix.Fstatfs(dst, &fs)} {
		if err != nil {
			return err
		}
	}
	const execute = 0o100
	if fs.Type != unix.FUSE_SUPER_MAGIC || from.Ino != want.Ino || to.Mode&unix.S_IFMT != unix.S_IFREG ||
		to.Size != from.Size || to.Mtim.Sec != from.Mtim.Sec || to.Mode&execute != from.Mode&execute {
		return nil
	}
	return unix.Mount(fmt.Sprint("/proc/self/fd/", src.Fd()), fmt.Sprint("/proc/self/fd/", dst), "", unix.MS_BIND, "")
}

// openWithin opens a path below dir without following symbolic links.
func openWithin(dir, name string) (int, error) {
	if !filepath.IsLocal(name) {
		return -1, unix.EINVAL
	}
	const flags = unix.O_PATH | unix.O_NOFOLLOW | unix.O_CLOEXEC
	fd, err := unix.Open(dir, flags, 0)
	for part := range strings.SplitSeq(filepath.Clean(name), "/") {
		if err != nil {
			break
		}
		parent := fd
		fd, err = unix.Openat(parent, part, flags, 0)
		unix.Close(parent)
	}
	return fd, err
}

// UnbindFiles undoes BindFiles, and returns how many files were covered. Those that are open stay readable.
func UnbindFiles(dir string) (n int) {
	if !MayBindFiles() {
		return 0
	}
	b, _ := os.ReadFile("/proc/self/mountinfo")
	for line := range strings.Lines(string(b)) {
		mounts, _ := mountinfo.GetMountsFromReader(strings.NewReader(line), nil) // by line: see parseMountinfo
		for _, m := range mounts {
			if strings.HasPrefix(m.Mountpoint, dir+"/") && strings.Contains(m.Root, boundFrom) &&
				unix.Unmount(m.Mountpoint, unix.MNT_DETACH|unix.UMOUNT_NOFOLLOW) == nil {
				n++
			}
		}
	}
	return n
}

// boundFrom is part of the source path of every mount that BindFiles makes, and distinguishes them from other mounts.
const boundFrom = "/files/plain/"
