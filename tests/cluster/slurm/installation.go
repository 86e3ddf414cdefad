package slurm

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"
)

// An Installation is a Slurm that a cluster can run. The zero value is the system's own.
type Installation struct {
	// Name is the subdirectory of Options.Plugin that holds the plug-in built for it.
	Name string
	// Root is the root directory of a newer Debian release. Hosts see its /usr on top of the system's.
	Root string
	// Prefix is the --prefix of a Slurm built from source.
	Prefix string
}

// OnPath returns the installations on PATH other than the system's.
func OnPath() (found []Installation) {
	seen := map[string]bool{"/usr": true}
	for _, dir := range filepath.SplitList(os.Getenv("PATH")) {
		srun, err := filepath.EvalSymlinks(filepath.Join(dir, "srun"))
		if prefix := filepath.Dir(filepath.Dir(srun)); err == nil && !seen[prefix] {
			seen[prefix] = true
			found = append(found, Installation{Name: filepath.Base(prefix), Prefix: prefix})
		}
	}
	return found
}

// mounts returns the shell commands that make the installation visible in a private mount namespace.
func (in Installation) mounts() string {
	if in.Root == "" {
		return ""
	}
	// Slurm scans its plug-in directory, so that one must not mix two releases.
	return fmt.Sprintf(`mount -t overlay -o ro,lowerdir=%[1]s/usr:/usr overlay /usr
for d in /usr/lib/*/slurm-wlm; do mount -o bind,ro %[1]s$d $d; done
`, in.Root)
}

// path is the PATH of the cluster's daemons and users.
func (in Installation) path() string {
	const system = "/usr/sbin:/usr/bin:/sbin:/bin"
	if in.Prefix == "" {
		return system
	}
	return in.Prefix + "/sbin:" + in.Prefix + "/bin:" + system
}

// cgroupConf keeps slurmd away from the machine's control groups. Slurm 22.05 has no "disabled", but does not touch a
// version 1 hierarchy unless a cgroup plug-in is configured.
func (in Installation) cgroupConf() string {
	if in == (Installation{}) {
		return "CgroupPlugin=cgroup/v1\n"
	}
	return "CgroupPlugin=disabled\n"
}

// BuildPlugin runs 'make plugin' in the checkout top against this installation's headers. Options.Plugin is then to.
func (in Installation) BuildPlugin(top, to string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "make", "-C", top, "plugin", "PLUGIN="+filepath.Join(to, in.Name))
	cmd.WaitDelay = time.Second
	switch {
	case in.Prefix != "":
		cmd.Env = append(os.Environ(), "CPATH="+in.Prefix+"/include")
	case in.Root != "": // only Slurm's headers: the C library's belong to another compiler
		include := filepath.Join(to, in.Name, "include")
		if err := os.CopyFS(include+"/slurm", os.DirFS(in.Root+"/usr/include/slurm")); err != nil {
			return err
		}
		defer os.RemoveAll(include)
		cmd.Env = append(os.Environ(), "CPATH="+include)
	}
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("building the plug-in (tests/setup installs gcc and libslurm-dev): %w: %s", err, out)
	}
	return nil
}

// BuildPlugin builds the plug-in for the system's Slurm.
func BuildPlugin(top, to string) error { return Installation{}.BuildPlugin(top, to) }
