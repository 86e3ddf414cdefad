package step

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/save"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/jobhooks"
)

// attachedDirs are the private directories that a job's containers get (jobhooks/slurm/spank/task.h).
var attachedDirs = []string{"/tmp", "/var/tmp", "/dev/shm"}

// A saver writes a container to a squashfs file when the step's last task on this node has ended. That task waits for
// the result and fails if saving does (jobhooks/enter/save.h).
type saver struct {
	name       string // of the abstract socket
	path       string
	containers string // the job's ContainersDir
	// inContainer says that path is in a directory that is private to the job, so that a task has to open it.
	inContainer bool
	image       savedImage
	named       *namedContainer
	replaceable hostpath.Version // the version of path that may be replaced without a warning
	holder      atomic.Int64     // the process that holds the container; set before the tasks start
	hasFailed   bool             // one of the tasks on this node
	listener    *net.UnixListener
	cancel      context.CancelFunc
	done        chan struct{}
}

// startSaver checks what can be checked before the tasks run, and starts waiting for them.
func startSaver(s *step, from savedImage, named *namedContainer, containers string) (*saver, error) {
	path := s.Options.Save
	if !filepath.IsAbs(path) {
		path = s.Dir + "/" + path
	}
	path, err := hostpath.Abs(path)
	if err != nil {
		return nil, err
	}
	v := &saver{named: named, name: "muster-save-" + rand.Text(), path: path, containers: containers, image: from, done: make(chan struct{})}
	if private := s.privateDir(v.path); private != "" {
		if !slices.Contains(attachedDirs, private) {
			return nil, fmt.Errorf("%s is private to this job, and muster cannot write there; choose another directory", private)
		}
		v.inContainer = true // the tasks check the directory
	} else {
		if err := save.CheckPath(v.path); err != nil {
			return nil, err
		}
		v.replaceable = v.replaceableVersion(s)
	}
	if err := save.CheckProgram(); err != nil {
		return nil, fmt.Errorf("node %s needs squashfs-tools: %w", s.Here, err)
	}
	if v.listener, err = net.ListenUnix("unix", &net.UnixAddr{Name: "@" + v.name}); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	v.cancel = cancel
	go from.watch(ctx)
	go v.serve(ctx, s.Tasks.Local)
	return v, nil
}

// serve answers each task. If their number is unknown, it saves after every one.
func (v *saver) serve(ctx context.Context, running int) {
	defer close(v.done)
	defer v.listener.Close()
	for {
		c, err := v.listener.AcceptUnix()
		if err != nil {
			return
		}
		warning := ""
		task, err := receiveTask(c)
		if err == nil {
			v.hasFailed = v.hasFailed || task.hasFailed
			running--
			if running <= 0 {
				warning, err = v.save(ctx, task)
			}
			if running <= 0 && err == nil && !v.inContainer && !v.hasFailed {
				v.named.noteSaved(v.path)
			}
			_, _ = task.root.Close(), task.dir.Close()
		}
		answer := "ok\x00" + jobhooks.Printable(warning, 900) // older plug-ins stop reading at the NUL
		if err != nil {
			answer = jobhooks.Printable(err.Error(), 900)
		}
		_, _ = c.Write([]byte(answer))
		_ = c.Close()
	}
}

// An endedTask is what saving needs of a task.
type endedTask struct {
	root, dir *os.File // dir is nil unless it was asked for
	umask     fs.FileMode
	pid       int // of the process that reports its end
	hasFailed bool
}

func receiveTask(c *net.UnixConn) (t endedTask, err error) {
	who, err := control.AtOtherEnd(c)
	if err != nil || int(who.UID) != os.Geteuid() {
		return t, os.ErrPermission
	}
	_ = c.SetReadDeadline(time.Now().Add(time.Minute))
	failed, oob := make([]byte, 1), make([]byte, unix.CmsgSpace(2*4))
	_, n, _, _, err := c.ReadMsgUnix(failed, oob)
	if err != nil {
		return t, err
	}
	var fds []int
	if messages, _ := unix.ParseSocketControlMessage(oob[:n]); len(messages) == 1 {
		fds, _ = unix.ParseUnixRights(&messages[0])
	}
	if len(fds) == 0 {
		return t, errors.New("the task sent no root directory")
	}
	t = endedTask{root: os.NewFile(uintptr(fds[0]), "root"), umask: umaskOf(who.PID), pid: int(who.PID), hasFailed: failed[0] != 0}
	if len(fds) > 1 {
		t.dir = os.NewFile(uintptr(fds[1]), "directory")
	}
	return t, nil
}

// umaskOf returns the umask of a process, or the strictest if it is unknown. A hook's own is the scheduler's.
func umaskOf(pid int32) fs.FileMode {
	umask := fs.FileMode(0o077)
	_, line, _ := strings.Cut(string(hook.ReadOr(fmt.Sprintf("/proc/%d/status", pid))), "\nUmask:")
	_, _ = fmt.Sscanf(line, "%o", &umask)
	return umask
}

// save returns a warning, which may be empty.
func (v *saver) save(ctx context.Context, t endedTask) (warning string, _ error) {
	ctx, cancel := context.WithTimeout(ctx, save.Timeout)
	defer cancel()
	if err := v.image.verify(ctx); err != nil {
		return "", fmt.Errorf("%s: %w", v.path, err)
	}
	dir := filepath.Dir(v.path)
	if v.inContainer {
		if t.dir == nil {
			return "", errors.New("this node's plug-in is too old to save in the job's private directory; choose another")
		}
		dir = fmt.Sprintf("/proc/self/fd/%d", t.dir.Fd())
	}
	config, err := job.ReadImageConfig(v.image.tree)
	if err != nil {
		return "", err
	}
	target := dir + "/" + filepath.Base(v.path)
	partial := save.Partial(target)
	defer v.removeIfKilled(partial)()
	defer os.Remove(partial)
	c := save.Container{Root: t.root, Image: v.image.tree, Config: config, Umask: t.umask, Holder: int(v.holder.Load()), Waiter: t.pid}
	if err := c.Write(ctx, partial, target); err != nil {
		return "", fmt.Errorf("%s: %w", v.path, err)
	}
	if v.hasFailed {
		return save.KeepFailed(partial, target, v.path)
	}
	return v.moveIntoPlace(partial, target)
}

// removeIfKilled has the job's epilog delete a file, until cancel is called. If it cannot, saving is still worth trying.
func (v *saver) removeIfKilled(file string) (cancel func()) {
	if v.inContainer { // the scheduler deletes that directory
		return func() {}
	}
	if err := job.MakeContainersDir(v.containers, uint32(os.Geteuid())); err != nil {
		return func() {}
	}
	link := filepath.Join(v.containers, filepath.Base(file))
	_ = os.Symlink(file, link)
	return func() { _ = os.Remove(link) }
}

// Close abandons a save in progress.
func (v *saver) Close() {
	v.cancel()
	_ = v.listener.Close()
	<-v.done
}
