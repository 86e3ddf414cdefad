package doctor

import (
	"context"
	"os"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
)

const installProfile = "run 'muster install apparmor' as root"

// containers creates containers as an ordinary user, and reports what they can do on this kernel.
func (d *doctor) containers(ctx context.Context, kernel string) {
	o := runtime.ProbeOptions{
		Scratch: d.Config.Hooks.Containers, WritableSize: int64(d.Config.Run.WritableSize),
		Layers: job.NamedLayers(d.Config.Hooks.Containers),
	}
	s, err := runtime.Probe(ctx, "/proc/self/exe", o)
	if err != nil {
		d.add(warn, "userns", "let all users execute muster", "no container could be tried as an ordinary user: %v", err)
		return
	}
	if s.Container != "" {
		d.add(fail, "userns", namespaceRemedy(), "ordinary users cannot create containers: %s", s.Container)
		return
	}
	d.ok("userns", "an ordinary user can create a container")
	d.containerLimits(s, o, kernel)

	step := install.SlurmHooks + "/step"
	if _, err := os.Stat(step); err == nil && runtime.AppArmorRestricts() {
		if s, err := runtime.Probe(ctx, step, o); err != nil || s.Container != "" {
			d.add(warn, "userns", installProfile, "%s cannot create a container, so job steps start more slowly", step)
		}
	}
}

func namespaceRemedy() string {
	switch {
	case sysctl("kernel.unprivileged_userns_clone") == "0":
		return "sysctl -w kernel.unprivileged_userns_clone=1"
	case sysctl("user.max_user_namespaces") == "0":
		return "sysctl -w user.max_user_namespaces=100000"
	case runtime.AppArmorRestricts():
		return installProfile
	}
	return "allow user and mount namespaces; check sysctl user.max_*_namespaces, SELinux and seccomp"
}

func (d *doctor) containerLimits(s runtime.Support, o runtime.ProbeOptions, kernel string) {
	switch {
	case s.Write != "":
		d.add(warn, "overlay", "use Linux 5.11 or later, and load the overlay module",
			"ordinary users cannot write into their images on Linux %s (%s), and there are no named containers", kernel, s.Write)
	case s.Remove != "":
		remedy := "set hooks.containers to a directory on a local disk (ext4, xfs) with 1 GiB free, or use Linux 6.6 or later"
		if o.WritableSize > 0 {
			remedy = "unset run.writable-size, which keeps writes in memory, or use Linux 6.6 or later"
		}
		d.add(warn, "overlay", remedy, "ordinary users cannot remove or move their images' directories (%s), "+
			"as pip and apt do when they upgrade a package", s.Remove)
	case s.Scratch != "":
		d.ok("overlay", "ordinary users can change their images; on Linux %s, what they write is kept in %s", kernel, s.Scratch)
	default:
		d.ok("overlay", "ordinary users can change their images; what they write is kept in memory")
	}
	if s.Share != "" {
		d.add(warn, "mounts", "use Linux 5.2 or later", "ranks of 'muster run' and --image-save do not work: %s", s.Share)
	}
	switch {
	case s.Write != "":
	case s.Named != "":
		d.add(warn, "named", "set hooks.containers to a directory on a local file system that all users can write to",
			"named containers do not work in %s: %s", o.Layers, strings.TrimSpace(s.Named))
	case o.Layers != o.Scratch:
		d.add(note, "named", "set hooks.containers to a directory on a local disk, if there is one",
			"named containers are kept in %s, in memory: overlayfs cannot write to the file system of %s", o.Layers, o.Scratch)
	}
}
