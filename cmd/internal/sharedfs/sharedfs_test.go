package sharedfs

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/internal/hostpath"
)

const fstab = `# <file system> <mount point> <type>
UUID=1 / ext4 defaults 0 1
head:/root /usr nfs ro
head:/log /var/log/slurm nfs rw
#old:/x /old nfs rw
nfs:/home /home nfs4 rw
10.0.0.1@o2ib:/fs /lustre/ lustre flock
nfs:/inner /lustre/inner nfs rw
gpfs0 /gpfs/fs0 gpfs rw
beegfs_nodev /mnt/beegfs beegfs rw
mon:/ /ceph ceph name=x
backend/default /weka wekafs rw
auto.proj /proj autofs rw
none /fuse\040fs fuse.ceph-fuse allow_other
cvmfs2 /cvmfs/sft.cern.ch fuse ro
muster#x /mnt/image fuse.muster ro
/dev/sdb1 /media/usb fuseblk rw
/dev/nvme0n1 /local xfs defaults
`

func TestSharedFileSystems(t *testing.T) {
	root := t.TempDir()
	for link, target := range map[string]string{"scratch": "lustre/scratch", "work": "/gpfs/fs0", "bin": "usr/bin", "fast": "/local"} {
		if err := os.Symlink(target, filepath.Join(root, link)); err != nil {
			t.Fatal(err)
		}
	}
	mounts := withLinks(parseFstab(fstab), root)
	want := []string{"/ceph", "/fuse fs", "/gpfs/fs0", "/home", "/lustre", "/mnt/beegfs", "/proj", "/scratch", "/weka", "/work"}
	if got := Paths(mounts); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	bound := []string{"/ceph/", "/fuse fs", "/gpfs", "/home/ada", "/lus", "/mnt", "/proj", "/scratch", "/weka", "/work"}
	if got := Paths(Outside(mounts, bound)); !slices.Equal(got, []string{"/home", "/lustre"}) {
		t.Errorf("not bound: %q", got)
	}
}

func FuzzFstab(f *testing.F) {
	f.Add(fstab)
	f.Fuzz(func(t *testing.T, text string) {
		for _, m := range withLinks(parseFstab(text), os.DevNull) {
			if !filepath.IsAbs(m.Path) || m.Path == "/" || hostpath.Contains("/etc", m.Path) {
				t.Errorf("%q would be bound", m.Path)
			}
		}
	})
}
