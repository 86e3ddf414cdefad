package doctor

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/cmd/internal/sharedfs"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/enroll"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/internal/sitepolicy"
	"github.com/muster-hpc/muster/lazyfs"
)

const (
	asRoot    = "run doctor as root"
	localDisk = "set store.dir to a directory on a local disk (ext4, xfs)"
)

func sysctl(name string) string {
	b, _ := os.ReadFile("/proc/sys/" + strings.ReplaceAll(name, ".", "/"))
	return strings.TrimSpace(string(b))
}

func (d *doctor) kernel(ctx context.Context, f Features) {
	d.containers(ctx, f.Kernel)
	if _, err := os.Stat("/etc/mtab"); err != nil { // fusermount3 reads it
		d.add(warn, "umount", "ln -s ../proc/self/mounts /etc/mtab", "%v: users cannot unmount their images", err)
	}
}

const cannotMount = "%v: no image can be mounted"

func (d *doctor) fuse(f Features) {
	dev, err := os.OpenFile("/dev/fuse", os.O_RDWR, 0)
	if err == nil {
		_ = dev.Close()
	}
	switch {
	case errors.Is(err, fs.ErrPermission):
		d.add(fail, "fuse", "chmod 666 /dev/fuse; a container must be given the device", cannotMount, err)
	case err != nil:
		d.add(fail, "fuse", "modprobe fuse, and add it to /etc/modules-load.d", cannotMount, err)
	case os.Geteuid() == 0:
		d.tryMount()
	case f.FuseHelper == "":
		d.add(fail, "fuse", "install fuse3", "fusermount3 is missing: users cannot mount images")
	default:
		d.ok("fuse", "/dev/fuse can be opened, and fusermount3 is installed")
		d.add(note, "copies", asRoot, "only root can test FUSE passthrough")
	}
}

// tryMount mounts a file system: the device may exist where mounting is forbidden.
func (d *doctor) tryMount() {
	compat, err := lazyfs.ParseCompat(os.Getenv(lazyfs.CompatVariable))
	if err != nil {
		d.add(fail, "fuse", "unset "+lazyfs.CompatVariable, cannotMount, err)
		return
	}
	dir, err := d.Config.StoreDir()
	if err != nil {
		return // cache reports it
	}
	mountErr, passthroughErr := lazyfs.Probe(config.NearestExisting(dir), compat)
	if mountErr != nil {
		d.add(fail, "fuse", "run the agent with CAP_SYS_ADMIN: on the host, or in a privileged container", cannotMount, mountErr)
		return
	}
	if st, err := os.Stat("/dev/fuse"); err == nil && st.Mode().Perm()&0o006 != 0o006 {
		d.add(warn, "fuse", `chmod 666 /dev/fuse, and add KERNEL=="fuse", MODE="0666" to /etc/udev/rules.d`,
			"only root can open /dev/fuse: jobs work, but users cannot use 'muster run'")
	} else {
		d.ok("fuse", "images can be mounted")
	}
	const slower = "no FUSE passthrough, so reading large cached files is slower: %v"
	switch {
	case errors.Is(passthroughErr, lazyfs.ErrNoPassthrough):
		d.add(note, "copies", "use Linux 6.9 or later", slower, passthroughErr)
	case passthroughErr != nil:
		d.add(warn, "copies", localDisk, slower, passthroughErr)
	default:
		d.ok("copies", "the kernel reads large cached files directly (FUSE passthrough)")
	}
}

func (d *doctor) policy() {
	command := d.Config.Policy.Command
	if command == "" {
		return
	}
	info, err := os.Stat(command)
	if errors.Is(err, fs.ErrNotExist) {
		d.add(fail, "policy", "install it, or correct policy.command", "policy.command %s does not exist, so all images are refused", command)
		return
	}
	if err != nil || !info.Mode().IsRegular() || info.Mode()&0o001 == 0 {
		d.add(fail, "policy", "install it with mode 755", "users cannot run policy.command %s, so their images are refused", command)
		return
	}
	if err := sitepolicy.Check(command); err != nil {
		d.add(fail, "policy", "give it a #! line with an installed interpreter, and LF line ends", "policy.command cannot run, so images are refused: %v", err)
		return
	}
	d.ok("policy", "%s decides what may run", command)
}

func (d *doctor) issuer(ctx context.Context) {
	issuer := d.Config.Cluster.Issuer
	if issuer == "" || d.node == "" { // without keys, it cannot be verified
		return
	}
	if err := enroll.CheckIssuer(ctx, issuer, d.Config.Cluster.Keys); err != nil {
		d.add(warn, "keys", "check muster-issuer on "+issuer, "this node gets no renewals or revocations: %v", err)
	}
}

func (d *doctor) revocation() {
	if enroll.IsRevoked(d.Config.Cluster.Keys) {
		d.add(fail, "revoked", "run 'muster agent revoke --undo' on the controller, and then 'muster agent join' here, with --munge or a new token",
			"this node's certificate is revoked, so its peers refuse it")
	}
}

func (d *doctor) clock() {
	state, err := unix.Adjtimex(&unix.Timex{})
	switch now := time.Now().UTC(); {
	case now.Year() < 2025:
		d.add(fail, "clock", "set the clock, and run chrony", "the time is %s: no certificate is valid yet", now.Format(time.RFC3339))
	case err != nil || state == unix.TIME_ERROR:
		d.add(warn, "clock", "run chrony or systemd-timesyncd",
			"the clock (%s) is not synchronised: certificates and tokens depend on it", now.Format(time.RFC3339))
	default:
		d.ok("clock", "synchronised")
	}
}

const (
	lowSpace = 20 << 30 // an image or two
	minSpace = 64 << 20 // an image's metadata
)

func (d *doctor) cache() {
	const moreSpace = "free space, or set store.dir to a larger disk"
	dir, err := d.Config.StoreDir()
	if err != nil {
		d.add(fail, "store", "set store.dir", "%v", err)
		return
	}
	var st unix.Statfs_t
	if err := unix.Statfs(config.NearestExisting(dir), &st); err != nil {
		d.add(fail, "store", localDisk, "%s: %v", dir, err)
		return
	}
	free := int64(st.Bavail) * st.Bsize
	if free < minSpace || st.Files > 0 && st.Ffree == 0 {
		d.add(fail, "store", moreSpace, "%s: the disk is full (%s and %d files left): new images may not fit", dir, render.Bytes(free), st.Ffree)
		return
	}
	found, _ := hostpath.FileSystemOf(config.NearestExisting(dir)) // any error is reported when the store is opened
	if _, err := os.Stat(dir); err == nil {
		s, err := d.Config.OpenStore()
		if errors.Is(err, fs.ErrPermission) {
			d.add(note, "store", asRoot, "%s belongs to another user, so it was not opened", dir)
			return
		}
		if err != nil {
			d.add(fail, "store", localDisk, "%v", err)
			return
		}
		_ = s.Close()
	}
	switch {
	case found.Kind == hostpath.Memory:
		d.add(warn, "store", localDisk+", or limit store.quota", "%s is on tmpfs: the cache takes memory from jobs", dir)
	case free < lowSpace:
		d.add(warn, "store", moreSpace, "%s: only %s free: images will be evicted often", dir, render.Bytes(free))
	default:
		d.ok("store", "%s: %s free", dir, render.Bytes(free))
	}
}

// sharedFileSystems checks that jobs can write their results where they would without a container.
func (d *doctor) sharedFileSystems(mounts []sharedfs.Mount) {
	unbound := d.Config.Entry.Unbound(mounts)
	for _, m := range unbound {
		level, remedy := warn, "add "+m.Path+" to entry.binds, and reload the agent"
		if m.HidesImage() {
			level, remedy = note, "if jobs need it, "+remedy+"; it then hides the images' own "+m.Path
		}
		d.add(level, "binds", remedy, "containers do not get the shared file system %s (%s): "+
			"jobs cannot use it, except for their home and working directories", m.Path, m.Type)
	}
	if len(mounts) > 0 && len(unbound) == 0 {
		d.ok("binds", "containers get the shared file systems: %s", strings.Join(sharedfs.Paths(mounts), ", "))
	}
}
