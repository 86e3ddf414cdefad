package runtime

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"strconv"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

const selfExe = "/proc/self/exe"

// stageCapabilities are what the stage needs in a user namespace: it mounts, changes its root, creates directories
// where the owner has no write permission, and sends signals.
var stageCapabilities = []uintptr{
	unix.CAP_SYS_ADMIN, unix.CAP_SYS_CHROOT, unix.CAP_DAC_OVERRIDE, unix.CAP_DAC_READ_SEARCH, unix.CAP_SETPCAP,
	unix.CAP_KILL, unix.CAP_FOWNER,
}

// withUserNamespace adds a user namespace in which the caller has the given IDs.
func withUserNamespace(a *syscall.SysProcAttr, uid, gid int) {
	a.Cloneflags |= syscall.CLONE_NEWUSER
	a.UidMappings = []syscall.SysProcIDMap{{ContainerID: uid, HostID: os.Geteuid(), Size: 1}}
	a.GidMappings = []syscall.SysProcIDMap{{ContainerID: gid, HostID: os.Getegid(), Size: 1}}
	a.AmbientCaps = stageCapabilities
}

// namespaceError explains why a process could not be started in new namespaces.
func namespaceError(err error) error {
	for _, denied := range []error{unix.EPERM, unix.EINVAL, unix.EACCES} {
		if errors.Is(err, denied) {
			return blameAppArmor(fmt.Errorf("%w: creating namespaces: %w (user namespaces may be disabled: "+
				"see sysctl user.max_user_namespaces and kernel.unprivileged_userns_clone)", ErrUnsupported, err))
		}
	}
	return asLimit(blameFileLimit(err), errNamespaceLimit)
}

// forkStage starts a stage in new namespaces.
func forkStage(first setup, socket *os.File) (*os.Process, error) {
	attr := &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNS, Setsid: !first.Role.runsCommand(), Pdeathsig: syscall.SIGKILL}
	if first.Options.PrivatePIDs {
		attr.Cloneflags |= syscall.CLONE_NEWPID
	}
	if os.Geteuid() != 0 {
		withUserNamespace(attr, os.Geteuid(), os.Getegid())
	}
	files := inherited()
	fd := files.add(socket)
	return os.StartProcess(selfExe, []string{insideName, strconv.Itoa(fd)}, &os.ProcAttr{
		Files: append([]*os.File{os.Stdin, os.Stdout, os.Stderr}, files...), Sys: attr,
	})
}

// forkStageInto starts a stage in an existing user namespace and a new mount namespace. Only a single-threaded process
// can join a user namespace, so that must happen between fork and exec, where package syscall does not offer it.
// The caller has locked its thread. If the child fails, it exits with the errno.
func forkStageInto(userNS *os.File, newSession bool, socket *os.File) (*os.Process, error) {
	c := &joiningChild{userNS: userNS.Fd(), newSession: newSession, keep: []uintptr{socket.Fd()}}
	for _, f := range inherited() {
		if f != nil {
			c.keep = append(c.keep, f.Fd())
		}
	}
	c.header.Version = unix.LINUX_CAPABILITY_VERSION_3
	var set uint32
	for _, n := range stageCapabilities {
		set |= 1 << n
	}
	c.capabilities[0] = unix.CapUserData{Effective: set, Permitted: set, Inheritable: set}
	args, err := syscall.SlicePtrFromStrings([]string{selfExe, insideName, strconv.Itoa(int(socket.Fd()))})
	if err != nil {
		return nil, err
	}
	env, err := syscall.SlicePtrFromStrings(os.Environ())
	if err != nil {
		return nil, err
	}
	c.path, c.argv, c.envp = unsafe.Pointer(args[0]), unsafe.Pointer(&args[1]), unsafe.Pointer(&env[0])

	// Go raises the soft limit on open files at startup. The child must get the original, which only Exec restores.
	var raised unix.Rlimit
	if unix.Getrlimit(unix.RLIMIT_NOFILE, &raised) == nil {
		_ = syscall.Exec("", nil, nil) // always fails
		defer func() { _ = unix.Setrlimit(unix.RLIMIT_NOFILE, &raised) }()
	}

	var old unix.Sigset_t // no Go signal handler may run in the child
	if err := unix.PthreadSigmask(unix.SIG_SETMASK, allSignals(), &old); err != nil {
		return nil, err
	}
	pid, errno := c.fork()
	_ = unix.PthreadSigmask(unix.SIG_SETMASK, &old, nil)
	runtime.KeepAlive(userNS)
	if errno != 0 {
		return nil, os.NewSyscallError("fork", errno)
	}
	return os.FindProcess(int(pid))
}

// A joiningChild holds all that the child of forkStageInto uses, because it must not allocate or grow its stack.
type joiningChild struct {
	userNS           uintptr
	newSession       bool
	keep             []uintptr // descriptors that survive exec
	header           unix.CapUserHeader
	capabilities     [2]unix.CapUserData
	path, argv, envp unsafe.Pointer
}

//go:nosplit
//go:norace
func (c *joiningChild) fork() (uintptr, syscall.Errno) {
	pid, _, errno := syscall.RawSyscall(unix.SYS_CLONE, uintptr(unix.SIGCHLD), 0, 0)
	if errno != 0 || pid != 0 {
		return pid, errno
	}
	if c.newSession {
		childCall(unix.SYS_SETSID, 0, 0, 0)
	}
	childCall(unix.SYS_SETNS, c.userNS, unix.CLONE_NEWUSER, 0)
	childCall(unix.SYS_UNSHARE, unix.CLONE_NEWNS, 0, 0)
	childCall(unix.SYS_CAPSET, uintptr(unsafe.Pointer(&c.header)), uintptr(unsafe.Pointer(&c.capabilities)), 0)
	for _, n := range stageCapabilities {
		childCall(unix.SYS_PRCTL, unix.PR_CAP_AMBIENT, unix.PR_CAP_AMBIENT_RAISE, n)
	}
	for _, fd := range c.keep {
		childCall(unix.SYS_FCNTL, fd, unix.F_SETFD, 0)
	}
	childCall(unix.SYS_EXECVE, uintptr(c.path), uintptr(c.argv), uintptr(c.envp))
	return 0, 0 // not reached
}

//go:nosplit
//go:norace
func childCall(trap, a, b, c uintptr) {
	if _, _, errno := syscall.RawSyscall6(trap, a, b, c, 0, 0, 0); errno != 0 {
		_, _, _ = syscall.RawSyscall6(unix.SYS_EXIT_GROUP, uintptr(errno), 0, 0, 0, 0, 0)
	}
}

// serveClones answers each request with a clone of the mount on dir, without its submounts, until w is closed.
func serveClones(w *wire, dir string) {
	for {
		if m, err := w.receive(); err != nil || !m.Clone {
			return
		}
		fd, err := unix.OpenTree(unix.AT_FDCWD, dir, unix.OPEN_TREE_CLONE|unix.OPEN_TREE_CLOEXEC)
		if err != nil {
			err = fmt.Errorf("sharing a mount needs open_tree (Linux 5.2): %w", err)
			_ = w.send(message{Failed: asFailure(asLimit(err, errNamespaceLimit))})
			continue
		}
		clone := os.NewFile(uintptr(fd), dir)
		_ = w.send(message{Mounted: true}, clone)
		_ = clone.Close()
	}
}

// requestClone is the other side of serveClones.
func requestClone(w *wire) (*os.File, error) {
	ctx, cancel := context.WithTimeout(context.Background(), replyTimeout)
	defer cancel()
	m, err := w.call(ctx, message{Clone: true})
	return m.file(0), err
}

// attachClone mounts a clone on dir and closes it.
func attachClone(clone *os.File, dir string) error {
	defer clone.Close()
	err := unix.MoveMount(int(clone.Fd()), "", unix.AT_FDCWD, dir, unix.MOVE_MOUNT_F_EMPTY_PATH)
	return os.NewSyscallError("move_mount", asLimit(err, errMountLimit))
}
