package lazyfs

import (
	"errors"
	"fmt"
	"os"
	"runtime"

	"golang.org/x/sys/unix"
)

// ErrNoPassthrough means that the kernel does not offer FUSE passthrough.
var ErrNoPassthrough = errors.New("this kernel does not support FUSE passthrough")

// Probe tests FUSE support with an empty mount in a private mount namespace, so nothing is left behind even if the
// process dies. mountErr is the reason why mounting or negotiation failed. passthroughErr is the reason why files in
// dir cannot be backing files, such as ErrNoPassthrough or ErrStacked.
func Probe(dir string, compat Compat) (mountErr, passthroughErr error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // never unlocked, so that the thread and its mount namespace end with this goroutine
		if mountErr = os.NewSyscallError("unshare", unix.Unshare(unix.CLONE_NEWNS)); mountErr == nil {
			mountErr = os.NewSyscallError("mount", unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""))
		}
		if mountErr == nil {
			mountErr, passthroughErr = probe(dir, compat)
		}
	}()
	<-done
	return mountErr, passthroughErr
}

func probe(dir string, compat Compat) (mountErr, passthroughErr error) {
	fd, createErr := unix.Open(dir, unix.O_TMPFILE|unix.O_RDWR|unix.O_CLOEXEC, 0o600) // before dir is hidden
	dev, err := mountDirect(dir, MountOptions{Name: "probe"})
	if err != nil {
		return err, nil
	}
	defer func() { _ = errors.Join(unix.Unmount(dir, unix.MNT_DETACH), dev.Close()) }()
	in, err := Negotiate(dev, compat, true)
	if err != nil {
		return err, nil
	}
	if createErr != nil {
		return nil, fmt.Errorf("cannot create a file in %s: %w", dir, createErr)
	}
	f := os.NewFile(uintptr(fd), dir)
	defer f.Close()
	if !in.passthrough() {
		return nil, ErrNoPassthrough
	}
	_, err = registerBacking(int(dev.Fd()), f)
	return nil, err
}
