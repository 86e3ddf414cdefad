package lazyfs_test

import (
	"testing"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/lazyfs"
)

func TestMountThatDiesDuringTheCheckIsDead(t *testing.T) {
	if testing.Short() {
		t.Skip("needs root and FUSE")
	}
	dir := t.TempDir()
	dev, err := lazyfs.Mount(t.Context(), dir, lazyfs.MountOptions{Name: t.Name()})
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Unmount(dir, unix.MNT_DETACH)
	defer dev.Close()
	if _, err := lazyfs.Negotiate(dev, "", false); err != nil {
		t.Fatal(err)
	}
	dead := make(chan bool, 1)
	go func() { dead <- lazyfs.Dead(dir) }()
	waitFor(t, "the check's request", func() bool {
		n, _ := unix.Poll([]unix.PollFd{{Fd: int32(dev.Fd()), Events: unix.POLLIN}}, 0)
		return n > 0
	})
	dev.Close()
	if !<-dead {
		t.Error("the mount counts as alive")
	}
}
