package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/peer"
)

func (d *doctor) kernel(f features) {
	if f.Overlay {
		d.ok("overlay", "the kernel (%s) has overlayfs", f.Kernel)
	} else {
		d.bad(levelWarn, "overlay", "modprobe overlay", "no overlayfs: programs cannot write into their images")
	}
	most := strings.TrimSpace(string(readOr("/proc/sys/user/max_user_namespaces")))
	switch {
	case most == "0" || !f.UserNS:
		d.bad(levelFail, "userns", "sysctl -w user.max_user_namespaces=100000 kernel.unprivileged_userns_clone=1", "user namespaces are switched off: no user's task can enter an image")
	case strings.TrimSpace(string(readOr("/proc/sys/kernel/unprivileged_userns_clone"))) == "0":
		d.bad(levelFail, "userns", "sysctl -w kernel.unprivileged_userns_clone=1", "ordinary users may not make user namespaces: none of their tasks can enter an image")
	case strings.TrimSpace(string(readOr("/proc/sys/kernel/apparmor_restrict_unprivileged_userns"))) == "1":
		d.bad(levelFail, "userns", "sysctl -w kernel.apparmor_restrict_unprivileged_userns=0, or a profile for muster", "AppArmor keeps users from making user namespaces: none of their tasks can enter an image")
	default:
		d.ok("userns", "user namespaces can be made, %s at most", most)
	}
}

// doctorFuse mounts something, as root: the device may be there and mounting forbidden.
func (a *app) doctorFuse(d *doctor, f features) {
	const nobody = ": no image can be mounted"
	dev, err := os.OpenFile("/dev/fuse", os.O_RDWR, 0)
	switch {
	case errors.Is(err, fs.ErrPermission):
		d.bad(levelFail, "fuse", "chmod 666 /dev/fuse, as udev does; a container has to be given the device", "%v%s", err, nobody)
		return
	case err != nil:
		d.bad(levelFail, "fuse", "modprobe fuse, and add it to /etc/modules-load.d", "%v%s", err, nobody)
		return
	}
	var mode fs.FileMode
	if st, err := dev.Stat(); err == nil {
		mode = st.Mode()
	}
	_ = dev.Close()
	if os.Geteuid() != 0 {
		if f.FuseHelper == "" {
			d.bad(levelFail, "fuse", "install fuse3", "there is no fusermount3%s by users", nobody)
			return
		}
		d.ok("fuse", "/dev/fuse can be opened, and fusermount3 is there")
		d.bad(levelNote, "copies", "run doctor as root", "whether the kernel reads copies of large files by itself, only root can try")
		return
	}
	compat, wrong := lazyfs.ParseCompat(os.Getenv(lazyfs.CompatVariable))
	if wrong != nil {
		d.bad(levelFail, "fuse", "unset "+lazyfs.CompatVariable, "%v%s", wrong, nobody)
		return
	}
	dir, err := a.cfg.StoreDir()
	if err != nil {
		return // doctorStore says so
	}
	mounts, passes := lazyfs.Probe(existing(dir), compat)
	switch {
	case mounts != nil:
		d.bad(levelFail, "fuse", "run the agent with CAP_SYS_ADMIN: on the host, or in a privileged container", "%v%s", mounts, nobody)
		return
	case mode.Perm()&0o006 != 0o006:
		d.bad(levelWarn, "fuse", `chmod 666 /dev/fuse, and for good KERNEL=="fuse", MODE="0666" in /etc/udev/rules.d`, "only root can open /dev/fuse: jobs work, 'muster run' of users does not")
	default:
		d.ok("fuse", "images can be mounted")
	}
	// Without it the server reads them, which costs some speed and no more.
	switch {
	case errors.Is(passes, lazyfs.ErrNoPassthrough):
		d.bad(levelNote, "copies", "Linux 6.9 or later", "%v: large files that are read again cost a server's time", passes)
	case passes != nil:
		d.bad(levelWarn, "copies", "set store.dir to a directory on a disk of this host (ext4, xfs)", "large files that are read again cost a server's time: %v", passes)
	default:
		d.ok("copies", "the kernel reads copies of large files by itself")
	}
}

// mtab is where fusermount3 looks for what a user wants unmounted.
func (d *doctor) mtab() {
	if _, err := os.Stat("/etc/mtab"); err != nil {
		d.bad(levelWarn, "umount", "ln -s ../proc/self/mounts /etc/mtab", "%v: users cannot take their mounts away", err)
	}
}

func (d *doctor) clock() {
	state, err := unix.Adjtimex(&unix.Timex{})
	switch {
	case time.Now().Year() < 2025:
		d.bad(levelFail, "clock", "set the clock, and run chrony", "it is %s here: no certificate is valid yet", time.Now().UTC().Format(time.RFC3339))
	case err != nil || state == unix.TIME_ERROR:
		d.bad(levelWarn, "clock", "run chrony or systemd-timesyncd", "the clock (%s) is not synchronised: certificates and logins depend on it", time.Now().UTC().Format(time.RFC3339))
	default:
		d.ok("clock", "synchronised")
	}
}

// apartMost is how far clocks may be apart: more than any that are synchronised, less than what munge and certificates bear.
const apartMost = 5 * time.Second

// apart compares this host's clock with others'.
func (d *doctor) apart(clocks []control.Clock) {
	var off []string
	for _, c := range clocks {
		how := "ahead of"
		if c.Ahead < 0 {
			how = "behind"
		}
		if c.Ahead.Abs() > apartMost {
			off = append(off, fmt.Sprintf("that of %s is %v %s it", c.Host, c.Ahead.Abs().Round(time.Second), how))
		}
	}
	const remedy = "run chrony or systemd-timesyncd on "
	switch {
	case len(off) == 0:
	case len(off) == len(clocks) && len(off) > 1:
		d.bad(levelFail, "clock", remedy+"this host", "this host's clock is wrong, and certificates, logins and munge depend on it: %s", strings.Join(off, ", "))
	default:
		d.bad(levelWarn, "clock", remedy+"both", "not all clocks agree with this host's, and certificates, logins and munge depend on it: %s", strings.Join(off, ", "))
	}
}

const (
	roomFor  = 20 << 30 // what an image or two take
	roomLeft = 64 << 20 // with less even the tables of an image do not fit
)

func (a *app) doctorStore(d *doctor) {
	dir, err := a.cfg.StoreDir()
	if err != nil {
		d.bad(levelFail, "store", "set store.dir", "%v", err)
		return
	}
	var st unix.Statfs_t
	if err := unix.Statfs(existing(dir), &st); err != nil { // it is made when it is first used
		d.bad(levelFail, "store", "set store.dir to a directory on a local disk", "%s: %v", dir, err)
		return
	}
	free := int64(st.Bavail) * st.Bsize
	if free < roomLeft || st.Files > 0 && st.Ffree == 0 {
		d.bad(levelFail, "store", "free space, or set store.dir to a larger disk", "%s: the disk is full (%s and %d files left): no new image can be mounted", dir, megabytes(free), st.Ffree)
		return
	}
	if _, err := os.Stat(dir); err == nil {
		s, err := store.Open(dir, store.Options{Quota: int64(a.cfg.Store.Quota), AllowNetwork: a.cfg.Store.AllowNetworkFS})
		if errors.Is(err, fs.ErrPermission) {
			d.ok("store", "%s is another user's", dir)
			return
		}
		if err != nil {
			d.bad(levelFail, "store", "set store.dir to a directory on a local disk", "%v", err)
			return
		}
		_ = s.Close()
	}
	switch {
	case st.Type == unix.TMPFS_MAGIC:
		d.bad(levelWarn, "store", "set store.dir to a directory on a disk", "%s is on tmpfs: what images take, jobs do not have", dir)
	case free < roomFor:
		d.bad(levelWarn, "store", "free space, or set store.dir to a larger disk", "%s: %s free: images are fetched again and again", dir, megabytes(free))
	default:
		d.ok("store", "%s: %s free", dir, megabytes(free))
	}
}

// isMember reports whether this host is to have an agent: something of one is here.
func (a *app) isMember() bool {
	for _, path := range []string{cmp.Or(a.configFile, DefaultConfigFile), a.cfg.Cluster.Keys, a.cfg.Agent.Socket} {
		if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
			return true
		}
	}
	return false
}

// expiry is how early a certificate's end is told.
const expiry = 30 * 24 * time.Hour

// doctorKeys looks at who this node is, and gives its name.
func (a *app) doctorKeys(d *doctor) string {
	const remedy = "'muster agent init' on the administrator's host makes them; copy hosts/NAME here"
	id, err := peer.LoadIdentity(a.cfg.Cluster.Keys)
	switch {
	case errors.Is(err, fs.ErrPermission):
		d.bad(levelWarn, "keys", "run doctor as root", "%v", err)
		return ""
	case err != nil:
		d.bad(levelFail, "keys", remedy, "%v", err)
		return ""
	}
	left := time.Until(id.Expires())
	switch {
	case left < 0:
		d.bad(levelFail, "keys", remedy, "the certificate of %s ended at %s", id.Name(), id.Expires().UTC().Format(time.RFC3339))
	case left < expiry:
		d.bad(levelWarn, "keys", remedy, "the certificate of %s ends in %d days", id.Name(), int(left.Hours()/24))
	default:
		d.ok("keys", "this node is %s until %s", id.Name(), id.Expires().UTC().Format(time.DateOnly))
	}
	if a.cfg.Agent.Name != "" && a.cfg.Agent.Name != id.Name() {
		d.bad(levelFail, "keys", "leave agent.name empty, or copy the right keys here", "agent.name is %s, the certificate is of %s", a.cfg.Agent.Name, id.Name())
	}
	return id.Name()
}

// doctorNetwork looks at where other agents are to find this one.
func (a *app) doctorNetwork(d *doctor) {
	for _, s := range append([]string{a.cfg.Network.Control}, a.cfg.Network.Data...) {
		addr, _, err := localAddr(s)
		switch {
		case err != nil:
			d.bad(levelFail, "network", "set network.control and network.data to addresses, networks or interfaces of this host ('ip addr')", "%v: the agent does not start", err)
			return
		case addr.IsLoopback():
			d.bad(levelFail, "network", "set network.control to the network or interface by which hosts reach each other", "the agent listens on %s, where no other host reaches it", addr)
			return
		}
	}
	addr, _, _ := localAddr(a.cfg.Network.Control)
	d.ok("network", "other agents find this one at %s", addr)
}

func (a *app) doctorAgent(ctx context.Context, d *doctor, name string) {
	const remedy = "systemctl enable --now muster-agent, and look at 'journalctl -u muster-agent'"
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	c, err := a.agentClient()
	if err != nil {
		d.bad(levelFail, "agent", remedy, "%v", err)
		return
	}
	defer c.Close()
	s, err := c.Status(ctx, control.StatusRequest{Clocks: true})
	if err != nil {
		d.bad(levelFail, "agent", remedy, "%v", err)
		return
	}
	switch {
	case s.Draining:
		d.bad(levelWarn, "agent", remedy, "the agent is being stopped")
	case s.Version != version:
		d.bad(levelWarn, "agent", "restart the agent: mounts stay", "the agent is muster %s, this is %s", s.Version, version)
	case name != "" && s.Host != name:
		d.bad(levelFail, "agent", "restart the agent", "the agent calls itself %s, the keys are of %s", s.Host, name)
	default:
		d.ok("agent", "%s answers on %s, up %s, %d other agents known", s.Host, a.cfg.Agent.Socket, s.Up.Round(time.Second), max(0, len(s.Peers)-1))
	}
	d.apart(s.Clocks)
	a.doctorDoors(d)
	d.limits(listener(a.cfg.Agent.Socket))
}

// doctorDoors looks at what jobs' users have to get through: root does not notice that they cannot.
func (a *app) doctorDoors(d *doctor) {
	if os.Geteuid() != 0 {
		return
	}
	socket := a.cfg.Agent.Socket
	for path, may := socket, fs.FileMode(0o006); ; path, may = filepath.Dir(path), 0o001 {
		st, err := os.Stat(path)
		if err == nil && st.Mode().Perm()&may != may {
			d.bad(levelFail, "socket", fmt.Sprintf("chmod o+%s %s", map[fs.FileMode]string{0o006: "rw", 0o001: "x"}[may], path), "users cannot reach %s: their tasks cannot enter an image", socket)
			return
		}
		if path == "/" || path == "." {
			break
		}
	}
	for _, dir := range []string{a.cfg.Agent.Mounts, a.cfg.Hooks.Jobs} {
		_, err := unix.Getxattr(existing(dir), "system.posix_acl_access", nil)
		if errors.Is(err, unix.EOPNOTSUPP) {
			d.bad(levelFail, "socket", "choose a directory on a tmpfs or a local disk with access control lists", "%s: its file system has no access control lists, by which a job's user is let in", dir)
			return
		}
	}
	d.ok("socket", "users reach %s and their jobs' mounts", socket)
}

// openFiles is what an agent with many peers and blobs has open.
const openFiles = 8192

// limits looks at those of a process; 0: this one.
func (d *doctor) limits(pid int) {
	var l unix.Rlimit
	if err := unix.Prlimit(pid, unix.RLIMIT_NOFILE, nil, &l); err != nil {
		d.bad(levelNote, "limits", "run doctor as root", "the agent's limit of open files: %v", err)
	} else if l.Max < openFiles {
		d.bad(levelWarn, "limits", "LimitNOFILE=65536 in the agent's unit", "the agent may open %d files: large jobs and images of many layers need %d", l.Max, openFiles)
	} else {
		d.ok("limits", "the agent may open %d files", l.Max)
	}
}

// listener is the process that listens on a socket; 0 when that cannot be told.
func listener(socket string) (pid int) {
	c, err := net.Dial("unix", socket)
	if err != nil {
		return 0
	}
	defer c.Close()
	who, _ := control.AtOtherEnd(c)
	return int(who.PID)
}
