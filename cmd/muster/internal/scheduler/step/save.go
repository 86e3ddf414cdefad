package step

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/internal/jobenv"
	"github.com/muster-hpc/muster/jobhooks"
)

const saveTimeout = 4 * time.Hour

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
		if st, err := os.Stat(v.path); err == nil && !st.Mode().IsRegular() {
			return nil, errors.New("it exists and is not a regular file")
		}
		if err := unix.Access(filepath.Dir(v.path), unix.W_OK); err != nil {
			return nil, fmt.Errorf("directory %s: %w", filepath.Dir(v.path), err)
		}
		v.replaceable = v.replaceableVersion(s)
	}
	_, err = exec.LookPath(jobenv.Program("mksquashfs"))
	if err != nil {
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

// save replaces the file atomically: it may be the step's own image, and other nodes may write it too.
func (v *saver) save(ctx context.Context, t endedTask) (warning string, _ error) {
	ctx, cancel := context.WithTimeout(ctx, saveTimeout)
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
	partial := dir + "/" + job.PartialSavePrefix + rand.Text()
	defer v.removeIfKilled(partial)()
	f, err := os.OpenFile(partial, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return "", fmt.Errorf("%s: %w", v.path, errors.Unwrap(err))
	}
	defer os.Remove(f.Name())
	defer f.Close()
	cmd := exec.CommandContext(ctx, jobenv.Program("mksquashfs"), "/proc/self/fd/3/.", "/proc/self/fd/4",
		"-noappend", "-no-progress", "-all-root", "-exit-on-error", "-mem", "256M", "-comp", "gzip", "-Xcompression-level", "1")
	cmd.Env = jobenv.For(cmd.Path, os.Environ())
	cmd.ExtraFiles, cmd.WaitDelay = []*os.File{t.root, f}, time.Second
	cmd.SysProcAttr = newUserNamespace(true) // to read the container's files whatever their mode
	if err := addEnrootConfig(cmd, v.image.tree, fmt.Sprintf("/proc/self/fd/%d", t.root.Fd())); err != nil {
		return "", err
	}
	stderr := hook.Limited{Left: 600}
	cmd.Stderr = &stderr
	resume := pauseContainer(int(v.holder.Load()), t.pid)
	err = runWithSignalsBlocked(cmd)
	resume()
	if err != nil {
		return "", fmt.Errorf("%s: mksquashfs: %w: %s", v.path, err, stderr.Kept.String())
	}
	target, mode := dir+"/"+filepath.Base(v.path), 0o666&^t.umask
	if old, err := os.Stat(target); err == nil {
		mode = old.Mode().Perm()
	}
	if err := errors.Join(f.Chmod(mode), f.Sync()); err != nil {
		return "", err
	}
	return v.moveIntoPlace(f.Name(), target)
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

// runWithSignalsBlocked protects a command from the signals that a scheduler sends to all processes of a step. Ignoring them
// is not enough, because mksquashfs installs its own handlers.
func runWithSignalsBlocked(cmd *exec.Cmd) error {
	var all, before unix.Sigset_t
	for i := range all.Val {
		all.Val[i] = ^all.Val[i]
	}
	runtime.LockOSThread() // the child inherits this thread's mask
	_ = unix.PthreadSigmask(unix.SIG_BLOCK, &all, &before)
	err := cmd.Start()
	_ = unix.PthreadSigmask(unix.SIG_SETMASK, &before, nil)
	runtime.UnlockOSThread()
	if err != nil {
		return err
	}
	return cmd.Wait()
}

// addEnrootConfig has mksquashfs store the configuration of the image at tree as enroot does. root is the container being
// saved. An image from enroot or Apptainer already carries its configuration, and the tasks' edits are kept.
func addEnrootConfig(mksquashfs *exec.Cmd, tree, root string) error {
	config, err := job.ReadImageConfig(tree)
	if st, missing := os.Lstat(filepath.Join(tree, "etc/rc")); err != nil || missing == nil && st.Mode().IsRegular() {
		return err
	}
	var replaced []string
	for i, f := range image.EnrootFiles(config) {
		original, current := string(hook.ReadOr(tree+f.Path)), string(hook.ReadOr(root+f.Path))
		if f.Path == "/etc/environment" { // users of enroot define variables by appending to it
			originalLines := slices.Collect(strings.Lines(original))
			for line := range strings.Lines(current) {
				if !slices.Contains(originalLines, line) {
					f.Content += line
				}
			}
		} else if current != original {
			continue
		}
		mksquashfs.Env = append(mksquashfs.Env, fmt.Sprintf("FILE%d=%s", i, f.Content))
		mksquashfs.Args = append(mksquashfs.Args, "-p", fmt.Sprintf(`%s f 644 0 0 printf %%s "$FILE%d"`, f.Path[1:], i))
		replaced = append(replaced, f.Path[1:])
	}
	if replaced != nil {
		mksquashfs.Args = slices.Concat(mksquashfs.Args, []string{"-wildcards", "-e"}, replaced)
	}
	return nil
}

// Close abandons a save in progress.
func (v *saver) Close() {
	v.cancel()
	_ = v.listener.Close()
	<-v.done
}
