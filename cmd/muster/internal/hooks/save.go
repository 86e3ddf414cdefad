package hooks

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/jobhooks"
)

const saveTimeout = 4 * time.Hour

// A saver writes a container to a squashfs file when the step's last task on this node has ended. That task waits for
// the result and fails if saving does (jobhooks/enter/save.h).
type saver struct {
	name     string // of the abstract socket
	path     string
	tree     string // the mounted image
	listener *net.UnixListener
	cancel   context.CancelFunc
	done     chan struct{}
}

// startSaver checks what can be checked before the tasks run, and starts waiting for them.
func startSaver(s *step, tree string) (*saver, error) {
	v := &saver{name: "muster-save-" + rand.Text(), path: s.Options.Save, tree: tree, done: make(chan struct{})}
	if !filepath.IsAbs(v.path) {
		v.path = filepath.Join(s.Dir, v.path)
	}
	if st, err := os.Stat(v.path); err == nil && !st.Mode().IsRegular() {
		return nil, errors.New("it exists and is not a regular file")
	}
	if err := unix.Access(filepath.Dir(v.path), unix.W_OK); err != nil {
		return nil, fmt.Errorf("directory %s: %w", filepath.Dir(v.path), err)
	}
	_, err := exec.LookPath("mksquashfs")
	if err != nil {
		return nil, fmt.Errorf("node %s needs squashfs-tools: %w", s.Here, err)
	}
	if v.listener, err = net.ListenUnix("unix", &net.UnixAddr{Name: "@" + v.name}); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	v.cancel = cancel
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
		root, err := receiveRoot(c)
		if err == nil {
			if running--; running <= 0 {
				err = v.save(ctx, root)
			}
			_ = root.Close()
		}
		answer := "ok"
		if err != nil {
			answer = jobhooks.Printable(err.Error(), 900)
		}
		_, _ = c.Write([]byte(answer))
		_ = c.Close()
	}
}

func receiveRoot(c *net.UnixConn) (*os.File, error) {
	if who, err := control.AtOtherEnd(c); err != nil || int(who.UID) != os.Geteuid() {
		return nil, os.ErrPermission
	}
	_ = c.SetReadDeadline(time.Now().Add(time.Minute))
	oob := make([]byte, unix.CmsgSpace(4))
	_, n, _, _, err := c.ReadMsgUnix(make([]byte, 1), oob)
	if err != nil {
		return nil, err
	}
	if messages, _ := unix.ParseSocketControlMessage(oob[:n]); len(messages) == 1 {
		if fds, _ := unix.ParseUnixRights(&messages[0]); len(fds) == 1 {
			return os.NewFile(uintptr(fds[0]), "root"), nil
		}
	}
	return nil, errors.New("the task sent no root directory")
}

// save replaces the file atomically: it may be the step's own image, and other nodes may write it too.
func (v *saver) save(ctx context.Context, root *os.File) error {
	ctx, cancel := context.WithTimeout(ctx, saveTimeout)
	defer cancel()
	tmp := filepath.Join(filepath.Dir(v.path), "."+v.name)
	defer os.Remove(tmp)
	cmd := exec.CommandContext(ctx, "mksquashfs", "/proc/self/fd/3/.", tmp,
		"-noappend", "-no-progress", "-all-root", "-exit-on-error", "-mem", "256M", "-comp", "gzip", "-Xcompression-level", "1")
	cmd.ExtraFiles, cmd.WaitDelay = []*os.File{root}, time.Second
	cmd.SysProcAttr = newUserNamespace(true) // to read the container's files whatever their mode
	if err := addEnrootConfig(cmd, v.tree, fmt.Sprintf("/proc/self/fd/%d", root.Fd())); err != nil {
		return err
	}
	stderr := limited{left: 600}
	cmd.Stderr = &stderr
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%s: mksquashfs: %w: %s", v.path, err, stderr.b.String())
	}
	f, err := os.Open(tmp)
	if err != nil {
		return err
	}
	if err := errors.Join(f.Sync(), f.Close()); err != nil {
		return err
	}
	return os.Rename(tmp, v.path)
}

// addEnrootConfig has mksquashfs store the configuration of the image at tree as enroot does. root is the container being
// saved. An image from enroot or Apptainer already carries its configuration.
func addEnrootConfig(mksquashfs *exec.Cmd, tree, root string) error {
	config, err := readImageConfig(tree)
	if st, missing := os.Lstat(filepath.Join(tree, "etc/rc")); err != nil || missing == nil && st.Mode().IsRegular() {
		return err
	}
	var replaced []string
	for i, f := range image.EnrootFiles(config) {
		if f.Path == "/etc/environment" { // users of enroot define variables by appending to it
			original := slices.Collect(strings.Lines(string(readOr(tree + f.Path))))
			for line := range strings.Lines(string(readOr(root + f.Path))) {
				if !slices.Contains(original, line) {
					f.Content += line
				}
			}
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
