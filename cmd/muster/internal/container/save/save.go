// Package save writes a container's root file system to a squashfs file, for job steps, muster exec and muster run.
//
// The file is written under a temporary name and then renamed, because its path may be the container's own image, and other nodes
// may write it too. A container whose command has failed replaces no file.
package save

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/jobenv"
)

const (
	// Timeout bounds the saving of one container.
	Timeout = 4 * time.Hour
	// PartialPrefix starts the name of a file until it is complete.
	PartialPrefix = ".muster-save-"

	failedSuffix = ".failed"
	program      = "mksquashfs"
)

// CheckPath reports whether a file can be saved at an absolute path.
func CheckPath(path string) error {
	if st, err := os.Stat(path); err == nil && !st.Mode().IsRegular() {
		return errors.New("it exists and is not a regular file")
	}
	if err := unix.Access(filepath.Dir(path), unix.W_OK); err != nil {
		return fmt.Errorf("directory %s: %w", filepath.Dir(path), err)
	}
	return nil
}

// CheckProgram reports whether this node can save containers.
func CheckProgram() error {
	_, err := exec.LookPath(jobenv.Program(program))
	return err
}

// Partial returns a new temporary name for the file at target.
func Partial(target string) string { return filepath.Dir(target) + "/" + PartialPrefix + rand.Text() }

// A Container is a root file system whose command has exited.
type Container struct {
	Root   *os.File // without the mounts on it
	Image  string   // a directory with the image's own files
	Config origin.Config
	Umask  fs.FileMode
	// Holder is a process with the container's root. The other such processes, except Waiter, are paused while Root is read.
	Holder, Waiter int
}

// Write creates the file partial, with the mode that the file at target has or would get. The caller removes partial.
func (c Container) Write(ctx context.Context, partial, target string) error {
	f, err := os.OpenFile(partial, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return errors.Unwrap(err)
	}
	defer f.Close()
	cmd := exec.CommandContext(ctx, jobenv.Program(program), "/proc/self/fd/3/.", "/proc/self/fd/4",
		"-noappend", "-no-progress", "-exit-on-error", "-mem", "256M", "-comp", "gzip", "-Xcompression-level", "1")
	cmd.Env = jobenv.For(cmd.Path, os.Environ())
	cmd.ExtraFiles, cmd.WaitDelay = []*os.File{c.Root, f}, time.Second
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	if os.Geteuid() != 0 { // root of a user namespace reads the user's files whatever their mode
		cmd.Args = append(cmd.Args, "-all-root")
		cmd.SysProcAttr.Cloneflags = unix.CLONE_NEWUSER
		cmd.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Geteuid(), Size: 1}}
		cmd.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getegid(), Size: 1}}
	}
	c.addEnrootConfig(cmd)
	var stderr strings.Builder
	cmd.Stderr = &stderr
	resume := pauseContainer(c.Holder, c.Waiter)
	err = runWithSignalsBlocked(cmd)
	resume()
	if err != nil {
		return fmt.Errorf("%s: %w: %.600s", program, err, strings.TrimSpace(stderr.String()))
	}
	mode := 0o666 &^ c.Umask
	if old, err := os.Stat(target); err == nil {
		mode = old.Mode().Perm()
	}
	return errors.Join(f.Chmod(mode), f.Sync())
}

// KeepFailed gives the file of an unfinished container the name target if that is free, and returns a sentence for the user. Otherwise
// it gives the file a name beside target, and returns an error. In both, target is called shown.
func KeepFailed(partial, target, shown string) (notice string, _ error) {
	const cause = "the command has failed, was interrupted or has not finished"
	if os.Link(partial, target) == nil {
		return fmt.Sprintf("%s; its container is saved as %s", cause, shown), nil
	}
	if err := os.Rename(partial, target+failedSuffix); err != nil {
		return "", err
	}
	return "", fmt.Errorf("%s, so %s is unchanged; the result is in %[2]s%s", cause, shown, failedSuffix)
}

// runWithSignalsBlocked protects a command from the signals that a scheduler sends to all processes of a step. Ignoring them
// is not enough, because mksquashfs installs its own handlers.
func runWithSignalsBlocked(cmd *exec.Cmd) error {
	var all, before unix.Sigset_t
	for i := range all.Val {
		all.Val[i] = ^all.Val[i]
	}
	runtime.LockOSThread() // the child inherits this thread's mask, and gets its death signal if the thread exits
	defer runtime.UnlockOSThread()
	_ = unix.PthreadSigmask(unix.SIG_BLOCK, &all, &before)
	err := cmd.Start()
	_ = unix.PthreadSigmask(unix.SIG_SETMASK, &before, nil)
	if err != nil {
		return err
	}
	return cmd.Wait()
}

// addEnrootConfig has mksquashfs store the image's configuration as enroot does. An image from enroot or Apptainer already carries its
// configuration, and the container's edits are kept.
func (c Container) addEnrootConfig(mksquashfs *exec.Cmd) {
	if st, err := os.Lstat(c.Image + "/etc/rc"); err == nil && st.Mode().IsRegular() {
		return
	}
	root := fmt.Sprintf("/proc/self/fd/%d", c.Root.Fd())
	var replaced []string
	for i, f := range image.EnrootFiles(c.Config) {
		original, current := contentOf(c.Image+f.Path), contentOf(root+f.Path)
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
}

// contentOf returns "" for a file that cannot be read.
func contentOf(path string) string {
	b, _ := os.ReadFile(path)
	return string(b)
}
