package node

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"syscall"

	"golang.org/x/sys/unix"
)

const hostMounts = "/proc/1/ns/mnt"

// PodRoot returns the path at which a process started by RunOnHost finds the files of this container.
func PodRoot() string { return fmt.Sprintf("/proc/%d/root", os.Getpid()) }

// RunOnHost runs this program in the node's mount namespace, and sends it SIGTERM when ctx ends. The calling process
// stays in the container's namespace, which is the one that 'kubectl exec' enters.
func RunOnHost(ctx context.Context, args []string) error {
	if os.Getenv("KUBERNETES_SERVICE_HOST") == "" || os.Getpid() == 1 {
		return errors.New("this command runs in a privileged pod with hostPID, as in muster's chart")
	}
	cmd := exec.CommandContext(ctx, "/proc/self/exe", args...)
	cmd.Args[0], cmd.Stdout, cmd.Stderr = os.Args[0], os.Stdout, os.Stderr
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	err := onOwnThread(func() error {
		namespace, err := os.Open(hostMounts)
		if err == nil {
			defer namespace.Close()
			err = unix.Unshare(unix.CLONE_FS)
		}
		if err == nil {
			err = unix.Setns(int(namespace.Fd()), unix.CLONE_NEWNS)
		}
		if err != nil {
			return fmt.Errorf("enter the node's mount namespace, for which the pod must be privileged: %w", err)
		}
		return cmd.Run()
	})
	if cmd.ProcessState != nil && cmd.ProcessState.Success() {
		return nil // Run reports the end of ctx even then
	}
	return err
}

// onOwnThread runs f on a thread that ends afterwards. It is not the main thread, whose namespace /proc/PID shows.
func onOwnThread(f func() error) error {
	done := make(chan error)
	go func() {
		runtime.LockOSThread()
		if unix.Gettid() != os.Getpid() {
			done <- f()
			return
		}
		defer runtime.UnlockOSThread()
		done <- onOwnThread(f)
	}()
	return <-done
}
