package hostpath

import (
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

func TestKindOfMount(t *testing.T) {
	for want, types := range map[Kind]string{
		Disk:    "ext4 ext2 xfs zfs overlay",
		Memory:  "tmpfs ramfs rootfs",
		Shared:  "nfs nfs4 lustre gpfs cifs smb3 ceph beegfs fuse fuse.sshfs 9p virtiofs gfs2 ocfs2 wekafs",
		Unknown: "fuse.cvmfs2 fuse.muster fuseblk never-heard-of",
	} {
		for name := range strings.FieldsSeq(types) {
			if got := KindOfMount(name, "server:/", "rw"); got != want || got.IsLocal() != (want == Disk || want == Memory) {
				t.Errorf("%s has kind %d, want %d", name, got, want)
			}
		}
	}
	if KindOfMount("ext4", "/dev/zram0", "rw") != Memory {
		t.Error("a RAM disk counts as a disk")
	}
	if KindOfMount("fuse.sshfs", "ada@host:", "rw,user_id=1000,group_id=1000") != Unknown {
		t.Error("a user's private mount counts as the site's")
	}
}

func TestFileSystemOfFollowsLinks(t *testing.T) {
	for target, want := range map[string]FileSystem{"/dev/shm": {Memory, "tmpfs"}, "/proc": {Unknown, "proc"}} {
		link := t.TempDir() + "/link"
		if err := os.Symlink(target, link); err != nil {
			t.Fatal(err)
		}
		if got, err := FileSystemOf(link); got != want || err != nil {
			t.Errorf("a link to %s is on %+v: %v", target, got, err)
		}
		var st unix.Statfs_t
		if err := unix.Statfs(link, &st); KindOfStatfs(st) != want.Kind || err != nil {
			t.Errorf("by statfs, %s has kind %d: %v", target, KindOfStatfs(st), err)
		}
	}
}
