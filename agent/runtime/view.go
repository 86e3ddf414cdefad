package runtime

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/jobenv"
)

// A View is a mount namespace with the host's mounts, and either one image or mounts that cover directories of the host. An
// ordinary user's is in a user namespace that maps only their own IDs.
type View struct {
	PID int    // of a process in the namespaces
	Dir string // where the image is mounted, if there is one
	// MountPoint is the directory on which the image is mounted. It differs from Dir if Dir is a symbolic link.
	MountPoint string
}

// spareDirs are standard directories that are usually empty, and that container programs do not bind by default. Below
// /tmp or the home directory, the image would show up a second time inside its container.
var spareDirs = []string{"/usr/games", "/usr/local/games", "/var/games", "/var/empty", "/var/opt", "/media", "/srv", "/mnt"}

// StartView is like Start, but the session runs no command, and the mount is a directory called name in the View.
// Closing the session leaves the mount to the processes that have joined it.
//
// If name is an absolute path, View.Dir is that path instead. Inside the View, the path is a symbolic link to the mount. The
// link's parent directory must exist, and its other contents are hidden. A container that bind-mounts the parent directory sees
// only the link.
func StartView(ctx context.Context, o Options, name string) (*Session, View, error) {
	i := slices.IndexFunc(spareDirs, isEmptyDir)
	if i < 0 {
		return nil, View{}, fmt.Errorf("%w: none of %v is an empty directory to mount on", ErrUnsupported, spareDirs)
	}
	v := setup{Options: o, Role: viewer, Dir: filepath.Join(spareDirs[i], name)}
	if filepath.IsAbs(name) {
		v.Dir, v.Link = filepath.Join(spareDirs[i], filepath.Base(name)), name
	}
	s, err := start(ctx, v, nil, nil)
	if err != nil {
		return nil, View{}, err
	}
	return s, View{s.pid, cmp.Or(v.Link, v.Dir), v.Dir}, nil
}

// StartHostView is StartView without an image. The session has no Device, and Cover adds its mounts.
func StartHostView(ctx context.Context) (*Session, View, error) {
	s, err := start(ctx, setup{Role: viewer}, nil, nil)
	if err != nil {
		return nil, View{}, err
	}
	return s, View{PID: s.pid}, nil
}

func isEmptyDir(name string) bool {
	dir, err := os.Open(name)
	if err != nil {
		return false
	}
	defer dir.Close()
	_, err = dir.Readdirnames(1)
	return errors.Is(err, io.EOF)
}

// coverWithTmpfs hides the content of a directory.
func coverWithTmpfs(dir string) error {
	if err := mountFS("muster", dir, "tmpfs", unix.MS_NOSUID|unix.MS_NODEV, "mode=0755,size=64k"); err != nil {
		return fmt.Errorf("%w: mounting a tmpfs: %w", ErrUnsupported, err)
	}
	return nil
}

// serveView mounts the image on dir, and keeps the namespaces alive until the parent process closes the session. If link is not
// empty, serveView also creates a symbolic link to dir at that path.
func (s *stage) serveView(mount Mount, dir, link string) error {
	if err := mountFS("", "/", "", unix.MS_REC|unix.MS_SLAVE, ""); err != nil {
		return fmt.Errorf("%w: making mounts private: %w", ErrUnsupported, err)
	}
	if dir == "" {
		return s.serveCovers(mount)
	}
	if link != "" {
		if err := coverWithTmpfs(filepath.Dir(link)); err != nil {
			return err
		}
		if err := os.Symlink(dir, link); err != nil {
			return err
		}
	}
	if err := coverWithTmpfs(filepath.Dir(dir)); err != nil {
		return err
	}
	if err := os.Mkdir(dir, 0o755); err != nil {
		return err
	}
	device, err := mount(context.Background(), dir, s.o)
	if err != nil {
		return fmt.Errorf("mounting the image: %w", err)
	}
	err = s.wire.send(message{Mounted: true}, device)
	_ = device.Close()
	if err == nil {
		_, _ = s.wire.receive()
	}
	return err
}

// Command returns a command line that runs args in the view, in the current directory, without changing its PID or its
// environment. A Go program cannot join a user namespace itself, because it has several threads.
// As for env(1), args may begin with variables to set.
func (v View) Command(args ...string) ([]string, error) {
	cwd, err := unix.Getwd()
	if err != nil {
		return nil, fmt.Errorf("working directory: %w", err)
	}
	nsenter, err := exec.LookPath(jobenv.Program("nsenter"))
	if err != nil {
		return nil, err
	}
	env, err := exec.LookPath(jobenv.Program("env"))
	if err != nil {
		return nil, err
	}
	command := []string{nsenter, "--target", strconv.Itoa(v.PID), "--mount", "--preserve-credentials"}
	if os.Geteuid() != 0 {
		command = append(command, "--user")
	}
	return slices.Concat(command, []string{"--", env, "--chdir", cwd, "--"}, args), nil
}

// Share gives every rank info, and returns when all have left. It is Serve for a View.
func (r *Ranks) Share(info []byte) {
	r.answer(func(w *wire) error { return w.send(message{Info: info}) })
}

// KeepUntilExit makes the lease last until this process exits, even if it calls Exec.
func (l *Lease) KeepUntilExit() error { return l.server.send(message{Follow: os.Getpid()}) }

// Exec replaces this process with a program, which gets the descriptors that this process was started with.
func Exec(path string, args, env []string) error {
	for i, f := range inherited() {
		if f != nil {
			_, _ = unix.FcntlInt(uintptr(firstExtra+i), unix.F_SETFD, 0)
		}
	}
	return &os.PathError{Op: "exec", Path: path, Err: syscall.Exec(path, args, env)}
}

// awaitExit waits for a process that need not be a child.
func awaitExit(pid int) {
	fd, err := unix.PidfdOpen(pid, 0)
	if err != nil { // before Linux 5.3
		for pid > 0 && unix.Kill(pid, 0) == nil {
			time.Sleep(time.Second)
		}
		return
	}
	defer unix.Close(fd)
	for {
		_, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, -1)
		if !errors.Is(err, unix.EINTR) {
			return
		}
	}
}
