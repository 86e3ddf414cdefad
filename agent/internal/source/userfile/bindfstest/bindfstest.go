// Package bindfstest gives tests a FUSE client of a directory. Its server identifies files by their paths.
package bindfstest

import (
	"os"
	"os/exec"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// Mount mounts server with bindfs's options until the test ends, and returns the mount point. It skips the test without root or bindfs.
func Mount(t *testing.T, server string, options ...string) string {
	t.Helper()
	if _, err := exec.LookPath("bindfs"); err != nil || os.Geteuid() != 0 {
		t.Skip("needs root and bindfs")
	}
	client := t.TempDir()
	bindfs := exec.Command("bindfs", append([]string{"-f", server, client}, options...)...)
	if err := bindfs.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = bindfs.Process.Kill()
		_ = bindfs.Wait()
		if err := syscall.Unmount(client, syscall.MNT_DETACH); err != nil {
			t.Fatal(err)
		}
	})
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); time.Sleep(5 * time.Millisecond) {
		var fs unix.Statfs_t
		err := unix.Statfs(client, &fs)
		if err == nil && fs.Type == unix.FUSE_SUPER_MAGIC {
			return client
		}
	}
	t.Fatal("bindfs has not mounted")
	return ""
}
