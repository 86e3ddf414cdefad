package lazyfs_test

import (
	"errors"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/lazyfs"
)

// F21: the context that files get where SELinux is enforced reaches the kernel, which takes it there and refuses it elsewhere.
func TestContext(t *testing.T) {
	if testing.Short() {
		t.Skip("needs root and FUSE")
	}
	if os.Geteuid() != 0 {
		t.Skip("the helper that mounts for users has opinions of its own")
	}
	const context = "system_u:object_r:container_ro_file_t:s0"
	dir := t.TempDir()
	dev, err := lazyfs.Mount(t.Context(), dir, lazyfs.MountOptions{Name: "test", Context: context})
	if _, none := os.Stat("/sys/fs/selinux/enforce"); none != nil {
		if !errors.Is(err, unix.EINVAL) {
			t.Errorf("a kernel without SELinux takes its options: %v", err)
		}
	} else if err == nil {
		if b, _ := os.ReadFile("/proc/self/mounts"); !strings.Contains(string(b), context) {
			t.Errorf("it is not in %s", b)
		}
	}
	if err == nil {
		dev.Close()
		if err := unix.Unmount(dir, unix.MNT_DETACH); err != nil {
			t.Error(err)
		}
	}
}
