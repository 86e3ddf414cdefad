package runtime

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// buildRoot makes s.spec on s.root, from the image on s.tree. It returns the identity and the home directory of who.
// layer is as in overlay, unless shared is an overlay that another container has mounted already.
func (s *stage) buildRoot(layer string, shared *os.File, who string) (p process, home string, err error) {
	if err := s.mountWritable(layer, shared); err != nil {
		return p, "", err
	}
	steps := []func() error{s.tmp}
	if s.role != holder { // a job step has the host's among its binds
		steps = append(steps, s.dev, s.proc, s.sys, s.hostFiles)
	}
	for _, step := range steps {
		if err := step(); err != nil {
			return p, "", fmt.Errorf("preparing the root: %w", err)
		}
	}
	if err := s.showBinds(); err != nil {
		return p, "", err
	}
	if err := s.installDrivers(); err != nil {
		return p, "", err
	}
	if s.spec.Home != "" {
		_ = s.makeWorkdir(s.spec.Home) // most programs run without one
	}
	if home, err = s.identity(who, &p); err != nil {
		return p, "", err
	}
	if err := s.makeWorkdir(s.spec.Workdir); err != nil {
		return p, "", err
	}
	s.keepWritable(p, home)
	return p, home, s.seal()
}

// mountWritable mounts the image on s.root, under a writable layer.
func (s *stage) mountWritable(layer string, shared *os.File) error {
	if shared == nil {
		return s.overlay(layer)
	}
	if err := attachClone(shared, s.root); err != nil {
		return err
	}
	// The other container's root may be read-only.
	err := mountFS("", s.root, "", unix.MS_REMOUNT|unix.MS_BIND|unix.MS_NODEV|unix.MS_NOSUID, "")
	if errors.Is(err, unix.EPERM) {
		return nil
	}
	return os.NewSyscallError("remount", err)
}

// overlay mounts the image on s.root, under a writable layer that is kept in the directory layer. Without one, it uses
// the scratch directory or the private tmpfs.
func (s *stage) overlay(layer string) error {
	if layer != "" {
		if err := s.mountOverlay(layer); err != nil {
			return fmt.Errorf("%w: %w", ErrLayer, err)
		}
		return nil
	}
	// volatile: what is about to be discarded need not be synced, least of all the whole disk on unmounting.
	if s.scratch != nil && s.mountOverlay(proc(s.scratch), ",userxattr,volatile,index=off,xino=off") == nil {
		return nil
	}
	err := s.mountOverlay(s.dir)
	if err == nil && s.user && !s.spec.ReadOnly && !tmpfsHasUserAttributes() {
		s.limit = LimitRemoval
	}
	if !s.user || !(errors.Is(err, unix.EPERM) || errors.Is(err, unix.ENODEV)) {
		return err
	}
	// Before 5.11 user namespaces have no overlay: then the tree itself, which nobody can write.
	if err := mountFS(s.tree, s.root, "", unix.MS_BIND, ""); err != nil {
		return fmt.Errorf("bind mount of the image: %w", err)
	}
	if !s.spec.ReadOnly {
		s.limit = LimitReadOnly
	}
	s.spec.ReadOnly, s.noOverlay = true, true
	return nil
}

// mountOverlay tries the preferred options and then the usual ones, since vendors' kernels differ even within a version.
// A FUSE lower layer has no UUID, which rules out index and xino; saying so keeps the kernel's log clean.
func (s *stage) mountOverlay(layer string, preferred ...string) error {
	upper, work := filepath.Join(layer, "upper"), filepath.Join(layer, "work")
	if err := errors.Join(os.MkdirAll(upper, 0o755), os.MkdirAll(work, 0o755)); err != nil {
		return err
	}
	base := fmt.Sprintf("lowerdir=%s,upperdir=%s,workdir=%s", s.tree, upper, work)
	variants := []string{",index=off,xino=off", ""}
	if s.user { // which cannot set trusted.* attributes
		variants = []string{",userxattr,index=off,xino=off", ",userxattr", ",index=off,xino=off", ""}
	}
	// The name tells from outside which mount is the root's: a look into the namespace's table of mounts finds nothing else of it.
	source := "muster-root"
	var st unix.Stat_t
	err := unix.Stat(s.tree, &st)
	if err == nil {
		source += fmt.Sprintf("-%d", unix.Minor(st.Dev))
	}
	flags := uintptr(unix.MS_NODEV) // devices come from /dev, never from the image
	if s.role == holder {
		flags |= unix.MS_NOSUID
	}
	for _, v := range append(preferred, variants...) {
		if err = mountFS(source, s.root, "overlay", flags, base+v); err == nil {
			return nil
		}
		if !errors.Is(err, unix.EINVAL) && !errors.Is(err, unix.EPERM) && !errors.Is(err, unix.ENODEV) {
			break
		}
	}
	return fmt.Errorf("overlay over the image: %w", err)
}

// seal makes read-only what has to be, once all mount points exist. Mounts below stay as they are.
func (s *stage) seal() error {
	if err := s.software.seal(); err != nil {
		return fmt.Errorf("making the image's software read-only: %w", err)
	}
	for _, cover := range s.covers { // the file system and not the mount, of which there may be copies
		err := mountFS("", proc(cover), "", unix.MS_REMOUNT|unix.MS_RDONLY|unix.MS_NOSUID|unix.MS_NODEV, "")
		if err := errors.Join(err, cover.Close()); err != nil {
			return fmt.Errorf("making the root read-only: %w", err)
		}
	}
	if !s.spec.ReadOnly {
		return nil
	}
	flags := uintptr(unix.MS_REMOUNT | unix.MS_BIND | unix.MS_RDONLY | unix.MS_NODEV)
	if s.user {
		flags |= unix.MS_NOSUID
	}
	if err := mountFS("", s.root, "", flags, ""); err != nil {
		return fmt.Errorf("making the root read-only: %w", err)
	}
	return nil
}

// at mounts something on path of the root, which is made when missing.
func (s *stage) at(path, source, kind string, flags uintptr, data string) error {
	on, err := beneath(s.root, path, missingDir)
	if err != nil {
		return err
	}
	defer on.Close()
	if err := mountFS(source, proc(on), kind, flags, data); err != nil {
		return &os.PathError{Op: "mount " + kind + " on", Path: path, Err: err}
	}
	return nil
}

// tmp makes /tmp when the image has none: nearly every program expects it.
func (s *stage) tmp() error {
	if f, err := beneath(s.root, "/tmp", missingFails); err == nil {
		return f.Close()
	}
	f, err := beneath(s.root, "/tmp", missingDir)
	if err != nil {
		return nil // a root that cannot be written
	}
	defer f.Close()
	return os.Chmod(proc(f), 0o777|os.ModeSticky)
}

// devices are the usual nodes: name and minor number; the major number is 1 but for tty.
var devices = []struct {
	name         string
	major, minor uint32
}{
	{"null", 1, 3}, {"zero", 1, 5}, {"full", 1, 7}, {"random", 1, 8}, {"urandom", 1, 9}, {"tty", 5, 0},
}

// dev makes a small /dev: the usual nodes, terminals of its own, and the host's /dev/shm, since ranks of
// one MPI job are in several containers of one host.
func (s *stage) dev() error {
	// What follows names files beneath it as the host would: a link of the image would lead them out of it.
	if st, err := os.Lstat(filepath.Join(s.root, "dev")); err == nil && !st.IsDir() {
		return errors.New("the image's /dev is not a directory")
	}
	if err := s.at("/dev", "muster-dev", "tmpfs", unix.MS_NOSUID|unix.MS_NOEXEC, "mode=0755,size=1m"); err != nil {
		return err
	}
	for _, d := range devices {
		path := filepath.Join(s.root, "dev", d.name)
		if !s.user {
			// Chmod, because mknod obeys the umask.
			err := unix.Mknod(path, unix.S_IFCHR|0o666, int(unix.Mkdev(d.major, d.minor)))
			if err = errors.Join(err, os.Chmod(path, 0o666)); err != nil {
				return err
			}
			continue
		}
		if err := s.bindPath("/dev/"+d.name, "/dev/"+d.name, 0); err != nil {
			return err
		}
	}
	for link, target := range map[string]string{
		"fd": "/proc/self/fd", "stdin": "/proc/self/fd/0", "stdout": "/proc/self/fd/1", "stderr": "/proc/self/fd/2", "ptmx": "pts/ptmx",
	} {
		if err := os.Symlink(target, filepath.Join(s.root, "dev", link)); err != nil {
			return err
		}
	}
	if s.o.hasTerminal() {
		// A runtime may mount the terminal here, too.
		if err := os.WriteFile(filepath.Join(s.root, "dev/console"), nil, 0o600); err != nil {
			return err
		}
	}
	options := "newinstance,ptmxmode=0666,mode=0620"
	if !s.user {
		options += ",gid=5" // tty, in every distribution
	}
	if err := s.at("/dev/pts", "devpts", "devpts", unix.MS_NOSUID|unix.MS_NOEXEC, options); err != nil {
		return err
	}
	for _, shared := range []string{"/dev/shm", "/dev/mqueue"} {
		if st, err := os.Stat(shared); err != nil || !st.IsDir() {
			continue // the host has none
		}
		if err := s.bindPath(shared, shared, 0); err != nil {
			return err
		}
	}
	return nil
}

func (s *stage) proc() error {
	err := s.at("/proc", "proc", "proc", unix.MS_NOSUID|unix.MS_NODEV|unix.MS_NOEXEC, "")
	if err != nil && s.user && errors.Is(err, unix.EPERM) {
		// The PID namespace is the host's, or parts of the host's /proc are masked.
		return s.at("/proc", "/proc", "", unix.MS_BIND|unix.MS_REC, "")
	}
	return err
}

// As in Docker, a container of root cannot read the first of these kernel files, or write the second.
var (
	maskedPaths   = []string{"/proc/kcore", "/proc/keys", "/proc/latency_stats", "/proc/timer_list", "/proc/sched_debug", "/sys/firmware"}
	readOnlyPaths = []string{"/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"}
)

// protectKernelFiles does what an OCI runtime does with maskedPaths and readOnlyPaths.
func (s *stage) protectKernelFiles() error {
	for _, path := range slices.Concat(maskedPaths, readOnlyPaths) {
		f, err := beneath(s.root, path, missingFails)
		if errors.Is(err, unix.ENOENT) {
			continue
		}
		if err != nil {
			return err
		}
		switch kind, _ := fileType(int(f.Fd()), ""); {
		case slices.Contains(readOnlyPaths, path):
			err = bindInto(s.root, f, path, readOnly)
		case kind == unix.S_IFDIR:
			err = s.at(path, "tmpfs", "tmpfs", unix.MS_RDONLY, "")
		default:
			err = s.bindPath(os.DevNull, path, 0)
		}
		_ = f.Close()
		if err != nil {
			return err
		}
	}
	return nil
}

// sys is the host's, read-only: the network namespace is the host's too. Control groups come with it.
func (s *stage) sys() error { return s.bindPath("/sys", "/sys", readOnly) }

// hostFiles lets names resolve as on the host. An image where the place cannot be made (read-only, or
// a link to nowhere) goes without.
func (s *stage) hostFiles() error {
	for _, path := range []string{"/etc/resolv.conf", "/etc/hosts"} {
		_ = s.bindPath(path, path, readOnly)
	}
	return nil
}

// replaceFile gives a file of the container new content and never changes a file of the host: where the path is not in
// the writable layer, a private copy is mounted over it.
func (s *stage) replaceFile(path string, content []byte) error {
	if s.writeInLayer(path, content) == nil {
		return nil
	}
	name, err := writeTemp(s.dir, content)
	if err != nil {
		return err
	}
	return s.bindPath(name, path, readOnly)
}

func (s *stage) writeInLayer(path string, content []byte) error {
	dir, err := beneath(s.root, filepath.Dir(path), missingDir)
	if err != nil {
		return err
	}
	defer dir.Close()
	name, err := writeTemp(s.root, content)
	if err != nil {
		return err
	}
	defer os.Remove(name)
	return os.Rename(name, filepath.Join(proc(dir), filepath.Base(path))) // fails in or on a bind mount
}

func writeTemp(dir string, content []byte) (name string, err error) {
	f, err := os.CreateTemp(dir, ".muster-")
	if err != nil {
		return "", err
	}
	_, err = f.Write(content)
	if err = errors.Join(err, f.Chmod(0o644), f.Close()); err != nil {
		_ = os.Remove(f.Name())
	}
	return f.Name(), err
}

// leaveInitramfs lets the stage and the runtimes change their root on a diskless node. pivot_root refuses to while the
// current root is the initramfs, which is not mounted on anything. So a copy that is mounted on it becomes the root.
func leaveInitramfs() error {
	var st unix.Statfs_t
	if unix.Statfs("/", &st) != nil || hostpath.KindOfStatfs(st) != hostpath.Memory {
		return nil
	}
	if err := mountFS("/", "/", "", unix.MS_BIND|unix.MS_REC, ""); err != nil {
		return os.NewSyscallError("bind mount of the root", err)
	}
	// "/" is still the covered mount, whereas ".." follows what is mounted on it.
	return errors.Join(os.NewSyscallError("chroot", unix.Chroot("/..")), os.Chdir("/"))
}

// pivot makes the assembled root the root of the stage's mount namespace.
func (s *stage) pivot() error {
	// pivot_root wants a mount point; its target for the old root must be beneath the new one.
	if err := unix.Chdir(s.root); err != nil {
		return err
	}
	if err := unix.PivotRoot(".", "."); err != nil {
		return os.NewSyscallError("pivot_root", err)
	}
	// The old root now lies over the new one, at the same place.
	if err := unix.Unmount(".", unix.MNT_DETACH); err != nil {
		return os.NewSyscallError("umount", err)
	}
	s.root = "/"
	return os.Chdir("/")
}
