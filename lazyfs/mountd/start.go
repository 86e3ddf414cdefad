package mountd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/lazyfs"
)

// Options say what to mount where.
type Options struct {
	// Dir is an existing directory.
	Dir string
	// Request is the Builder's input, at most 64 KiB. It is sent over a socket and never appears in the environment, the
	// arguments or a file on disk, so it may contain credentials.
	Request []byte
	// Log receives the error output of the mount's processes. If it is nil, the output is discarded.
	Log *os.File
	// Linger is how long remaining users are served after a lazy unmount. Zero means DefaultLinger.
	Linger time.Duration
	// Readahead is the kernel's read-ahead size in bytes, which only root can set. Zero means DefaultReadahead.
	Readahead int
	// OnEvent gets what the Builder reports while it builds, in the goroutine of Start.
	OnEvent func([]byte)
}

// Defaults of Options.
const (
	DefaultLinger    = 10 * time.Second
	DefaultReadahead = 512 << 10
)

// An Error is a failure that one of the mount's processes reported.
type Error struct {
	Text string
	Code int // exit code for the command, from Main's function
}

func (e *Error) Error() string { return e.Text }

// A Mount is the creator's handle to a running mount.
type Mount struct {
	Dir    string // absolute
	Parent int    // PID of the first parent
}

// processName is argv[0] of a mount's processes, by which Main recognizes them.
const processName = "muster-mountd"

// Prepared holds mount processes that have been started and are waiting for a request. The caller must call Start or
// Close.
type Prepared struct {
	dir   string // as the mount table will have it
	pipe  *pipe
	pid   int
	ended chan error
}

// Prepare starts the processes for a mount on dir, which need not exist yet. Starting them takes longer than mounting,
// so callers do it as soon as they expect a mount. Until Start succeeds, they exit when this process does.
func Prepare(dir string, log *os.File) (*Prepared, error) {
	dir, err := hostpath.Abs(dir)
	if err != nil {
		return nil, err
	}
	dir = hostpath.Real(dir)
	ours, theirs, err := newPipe()
	if err != nil {
		return nil, err
	}
	cmd := process(roleParent, dir, "", log, theirs)
	err = cmd.Start()
	theirs.Close()
	if err == nil {
		err = ours.write(message{Kind: kindSoon, Dir: dir})
	}
	if err != nil {
		ours.Close()
		return nil, fmt.Errorf("start the mount's process: %w", err)
	}
	p := &Prepared{dir: dir, pipe: ours, pid: cmd.Process.Pid, ended: make(chan error, 1)}
	go func() { p.ended <- cmd.Wait() }() // ends with the first parent
	return p, nil
}

// On reports whether the processes are for a mount on dir.
func (p *Prepared) On(dir string) bool { return hostpath.Real(dir) == p.dir }

// Close ends the processes.
func (p *Prepared) Close() {
	p.pipe.Close()
	<-p.ended
}

// Start mounts, and returns when the root directory responds. If ctx ends first, no mount or process is left behind.
func Start(ctx context.Context, o Options) (*Mount, error) {
	p, err := Prepare(o.Dir, o.Log)
	if err != nil {
		return nil, err
	}
	return p.Start(ctx, o)
}

// Start is like the function Start, but uses the prepared processes. It ignores o.Dir and o.Log, which Prepare has set.
func (p *Prepared) Start(ctx context.Context, o Options) (*Mount, error) {
	dir, ours := p.dir, p.pipe
	now, err := filepath.EvalSymlinks(dir)
	if err == nil && now != dir {
		err = fmt.Errorf("mount on %s: the path now resolves to %s", dir, now)
	}
	if err != nil {
		p.Close()
		return nil, err
	}
	defer ours.Close()
	before, _ := lazyfs.Mounted(dir)
	m := &Mount{Dir: dir, Parent: p.pid}

	// A parent that has sent "ready" no longer ends with the connection, so that message must stay readable.
	stop := context.AfterFunc(ctx, func() {
		if conn, err := ours.f.SyscallConn(); err == nil {
			_ = conn.Control(func(fd uintptr) { _ = syscall.Shutdown(int(fd), syscall.SHUT_RDWR) })
		}
	})
	defer stop()
	if o.Linger <= 0 {
		o.Linger = DefaultLinger
	}
	if o.Readahead <= 0 {
		o.Readahead = DefaultReadahead
	}
	err = ours.write(message{Kind: kindStart, Dir: dir, Request: o.Request, Linger: o.Linger, Ahead: o.Readahead})
	for err == nil {
		var got message
		if got, _, err = ours.read(); err != nil {
			break
		}
		switch got.Kind {
		case kindReady:
			return m, nil
		case kindFailed:
			err = &Error{got.Error, got.Code}
		case kindEvent:
			if o.OnEvent != nil {
				o.OnEvent(got.Event)
			}
		}
	}
	ours.Close() // the parent sees EOF and cleans up
	<-p.ended
	if now, e := lazyfs.Mounted(dir); e == nil && now.Minor != before.Minor && !hasParent(dir, now.User) {
		// The parent was killed after mounting, and the server was killed too or had not yet received the mount.
		un, cancel := context.WithTimeout(context.WithoutCancel(ctx), unmountWait)
		_, _ = Unmount(un, dir)
		cancel()
	}
	if c := context.Cause(ctx); c != nil {
		return nil, c
	}
	if e := (*Error)(nil); errors.As(err, &e) {
		return nil, err
	}
	return nil, fmt.Errorf("%w (see mount.log in the cache directory): %w", errParentDied, err)
}

// hasParent reports whether a user has a parent process for dir. After a failed start, that is another caller's.
func hasParent(dir string, user uint32) (found bool) {
	eachProcess(func(pid int, role, d string) { found = found || role == roleParent && d == dir && runsAs(pid, user) })
	return found
}

func runsAs(pid int, user uint32) bool {
	var st unix.Stat_t
	return unix.Stat(fmt.Sprintf("/proc/%d", pid), &st) == nil && st.Uid == user
}

const serverDied = "the server died before the mount was ready"

var errParentDied = errors.New("the mount's process exited unexpectedly")

// Died reports whether Start failed because one of the mount's processes was killed or crashed.
func Died(err error) bool {
	e, reported := errors.AsType[*Error](err)
	return errors.Is(err, errParentDied) || reported && strings.Contains(e.Text, serverDied)
}

// Unmount calls the function Unmount on m.Dir.
func (m *Mount) Unmount(ctx context.Context) (busy bool, err error) { return Unmount(ctx, m.Dir) }

// exitTimeout bounds the wait for a mount's processes. They, or those of an earlier attempt, may be blocked on the image's
// file system.
const exitTimeout = 30 * time.Second

// Unmount unmounts dir and waits up to 30 s for the mount's processes to exit. If the mount is still in use, Unmount detaches it
// and reports busy; the processes then exit later. It refuses a directory that is not a muster mount.
func Unmount(ctx context.Context, dir string) (busy bool, err error) {
	return unmount(ctx, dir, func(string) {})
}

// Remove is like Unmount, but also removes the mount point, before it waits. That ends the copies of the mount in other mount
// namespaces, which an unmount reaches only by propagation. They would keep the processes for Options.Linger.
func Remove(ctx context.Context, dir string) (busy bool, err error) {
	return unmount(ctx, dir, func(dir string) { _ = unix.Rmdir(dir) })
}

func unmount(ctx context.Context, dir string, unmounted func(dir string)) (busy bool, err error) {
	if dir, err = resolve(dir); err != nil {
		return false, err
	}
	conn, err := lazyfs.Mounted(dir)
	if err != nil {
		return false, err
	}
	fds := processesOf(dir, "", conn.User)
	defer func() { closeFDs(fds) }()
	defer removeStaleCgroups() // killed processes cannot have removed their cgroup
	if busy, err = lazyfs.Unmount(ctx, dir); err != nil {
		return busy, err
	}
	unmounted(dir)
	if busy {
		return true, nil
	}
	fds = append(fds, processesOf(dir, "", conn.User)...) // one may just have been replaced
	deadline := time.Now().Add(exitTimeout)
	for _, p := range fds {
		for ctx.Err() == nil && time.Now().Before(deadline) {
			n, err := unix.Poll([]unix.PollFd{{Fd: int32(p), Events: unix.POLLIN}}, 50)
			if n > 0 || (err != nil && !errors.Is(err, unix.EINTR)) {
				break
			}
		}
	}
	return false, context.Cause(ctx)
}

// resolve returns dir as it appears in the mount table. It does not access the mount, whose server may be dead.
func resolve(dir string) (string, error) {
	dir, err := hostpath.Abs(dir)
	if err != nil {
		return "", err
	}
	if real, err := filepath.EvalSymlinks(filepath.Dir(dir)); err == nil {
		dir = filepath.Join(real, filepath.Base(dir))
	}
	return dir, nil
}

// processesOf returns pidfds for the processes of the mount on dir that have the given role, or any role if it is
// empty. Only processes of user count, because another user could imitate their command line to make the caller wait.
func processesOf(dir, role string, user uint32) (fds []int) {
	eachProcess(func(pid int, r, d string) {
		if d != dir || role != "" && r != role {
			return
		}
		fd, err := unix.PidfdOpen(pid, 0)
		if err != nil {
			return
		}
		if !runsAs(pid, user) {
			unix.Close(fd)
			return
		}
		fds = append(fds, fd)
	})
	return fds
}

func closeFDs(fds []int) {
	for _, fd := range fds {
		unix.Close(fd)
	}
}

// Mounts returns the sorted directories of the current user's mounts, or of all mounts for root. It finds only mounts
// whose processes are visible.
func Mounts() []string {
	var dirs []string
	eachProcess(func(pid int, _, dir string) {
		var st unix.Stat_t
		if err := unix.Stat(fmt.Sprintf("/proc/%d", pid), &st); err != nil || os.Geteuid() != 0 && int(st.Uid) != os.Geteuid() {
			return
		}
		if _, err := lazyfs.Mounted(dir); err == nil {
			dirs = append(dirs, dir)
		}
	})
	slices.Sort(dirs)
	return slices.Compact(dirs)
}

// eachProcess calls f for every visible mount process in this mount namespace. In another namespace, such as a
// container's, the same path is a different directory.
func eachProcess(f func(pid int, role, dir string)) {
	all, err := os.ReadDir("/proc")
	if err != nil {
		return
	}
	here, hereErr := os.Readlink("/proc/self/ns/mnt")
	for _, e := range all {
		pid, err := strconv.Atoi(e.Name())
		if err != nil {
			continue
		}
		// If the namespace is unreadable, as for another user's process, assume that it is this one.
		if ns, err := os.Readlink("/proc/" + e.Name() + "/ns/mnt"); err == nil && hereErr == nil && ns != here {
			continue
		}
		b, err := os.ReadFile("/proc/" + e.Name() + "/cmdline")
		args := strings.Split(strings.TrimSuffix(string(b), "\x00"), "\x00")
		if err == nil && len(args) == 3 && args[0] == processName {
			f(pid, args[1], args[2])
		}
	}
}
