package lazyfs

import (
	"errors"
	"fmt"
	"os"
	"runtime"

	"golang.org/x/sys/unix"
)

// ErrNoPassthrough says that this kernel reads no copies by itself.
var ErrNoPassthrough = errors.New("this kernel does not support FUSE passthrough")

// Probe tries what mounts of this process will meet, on an empty one that nobody else sees and that ends with the call, however that ends: mounts is why none can be
// made or answered; passes why the kernel would not read copies of large files in dir by itself (ErrNoPassthrough, ErrStacked).
func Probe(dir string, compat Compat) (mounts, passes error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // for good: the thread's mount namespace ends with it
		if mounts = os.NewSyscallError("unshare", unix.Unshare(unix.CLONE_NEWNS)); mounts == nil {
			mounts = os.NewSyscallError("mount", unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""))
		}
		if mounts == nil {
			mounts, passes = probe(dir, compat)
		}
	}()
	<-done
	return mounts, passes
}

func probe(dir string, compat Compat) (mounts, passes error) {
	fd, notThere := unix.Open(dir, unix.O_TMPFILE|unix.O_RDWR|unix.O_CLOEXEC, 0o600) // before dir is hidden
	dev, err := mountDirect(dir, MountOptions{Name: "probe"})
	if err != nil {
		return err, nil
	}
	defer func() { _ = errors.Join(unix.Unmount(dir, unix.MNT_DETACH), dev.Close()) }()
	in, err := Negotiate(dev, compat, true)
	if err != nil {
		return err, nil
	}
	if notThere != nil {
		return nil, fmt.Errorf("cannot create a file in %s: %w", dir, notThere)
	}
	f := os.NewFile(uintptr(fd), dir)
	defer f.Close()
	if !in.passthrough() {
		return nil, ErrNoPassthrough
	}
	_, err = passBy(int(dev.Fd()), f)
	return nil, err
}
