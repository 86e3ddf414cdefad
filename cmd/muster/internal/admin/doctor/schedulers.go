package doctor

import (
	"cmp"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/service"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

func (d *doctor) slurm(ctx context.Context) {
	in := install.FindSlurm(ctx, "", "")
	switch {
	case in.Conf == "" && in.Prefix == "":
		d.add(note, "slurm", "if this node runs Slurm, put scontrol on PATH or set SLURM_CONF", "neither scontrol nor slurm.conf was found: not a Slurm node")
		return
	case in.Conf == "":
		d.add(warn, "slurm", "set SLURM_CONF", "Slurm is installed in %s, but slurm.conf was not found", in.Prefix)
		return
	}
	d.submit = slurmSubmitter(in)
	c, err := in.Cluster()
	if err != nil {
		d.add(warn, "slurm", "check SLURM_CONF, or "+asRoot, "%v", err)
		return
	}
	found := slices.Concat(c.Check(executable, os.ReadFile), d.slurmFiles(in, c), d.slurmNames(ctx, in, c), slurmRunning(ctx, in, c))
	var info unix.Sysinfo_t
	if err := unix.Sysinfo(&info); err == nil {
		found = append(found, slurm.CheckMemory(c.Conf, d.node, int64(info.Totalram)*int64(info.Unit)>>20)...)
	}
	d.findings("slurm", found, in.Conf)
}

// slurmFiles checks the files that the plug-in's line leads to.
func (d *doctor) slurmFiles(in install.SlurmInstallation, c slurm.Cluster) (found jobhooks.Findings) {
	const reinstall = "run 'muster install slurm' on this node"
	path, args := c.Plugin()
	plugin, err := os.ReadFile(path)
	if err != nil {
		return nil // Cluster.Check reports it
	}
	if err := in.CheckPlugin(string(plugin)); err != nil {
		found.Add(fail, reinstall, "%s: %v", path, err)
	}
	if chmod := othersLack(path, 0o004); chmod != "" {
		found.Add(fail, chmod, "users cannot read the plug-in: their srun has no --image")
	}
	hooks := filepath.Dir(cmp.Or(args["step"], install.SlurmHooks+"/step"))
	for _, program := range []string{cmp.Or(args["muster"], "/usr/bin/muster"), hooks + "/launch", hooks + "/prolog", hooks + "/epilog"} {
		if err := executable(program); err != nil {
			found.Add(fail, reinstall, "%v", err)
		}
	}
	if jobs := args["jobs"]; jobs != "" && jobs != d.Config.Hooks.Jobs {
		found.Add(fail, reinstall, "plugstack.conf has jobs=%s, but hooks.jobs is %s", jobs, d.Config.Hooks.Jobs)
	}
	return found
}

// slurmNames checks that muster and Slurm agree on the names of this node, the controller and its user.
func (d *doctor) slurmNames(ctx context.Context, in install.SlurmInstallation, c slurm.Cluster) (found jobhooks.Findings) {
	if d.node == "" {
		return nil
	}
	if names := in.NodeNames(ctx); len(names) > 0 && !slices.Contains(names, d.node) {
		found.Add(fail, "enroll the node under Slurm's name: muster setup node", "Slurm calls this node %s, but its certificate is for %s", names[0], d.node)
	}
	if !install.IsController(c) {
		return found
	}
	if !service.Matches(d.Config.Cluster.Schedulers, d.node) {
		found.Add(warn, "add it to cluster.schedulers on all nodes", "nodes ignore prefetch requests from %s", d.node)
	}
	if user := cmp.Or(c.Get("SlurmUser"), "root"); user != "root" && user != d.Config.Hooks.SlurmUser {
		found.Add(warn, "set hooks.slurm-user to "+user+" and restart the agent", "the agent refuses prefetch requests from SlurmUser=%s", user)
	}
	return found
}

// slurmRunning checks that the controller has loaded the hooks of this node's slurm.conf.
func slurmRunning(ctx context.Context, in install.SlurmInstallation, c slurm.Cluster) (found jobhooks.Findings) {
	running, err := in.Running(ctx, c)
	if running == "" || err != nil {
		found.Add(note, "check 'scontrol ping'", "the controller is not responding: its configuration was not compared")
		return found
	}
	for _, key := range []string{"Prolog", "Epilog", "TaskProlog"} {
		if value := c.Get(key); !strings.Contains(running, value) {
			found.Add(fail, "make slurm.conf the same everywhere, then: scontrol reconfigure", "the controller has not loaded %s=%s", key, value)
			break
		}
	}
	return found
}

func (d *doctor) flux(ctx context.Context) {
	in := install.FindFlux(ctx, "", "")
	if in.Conf == "" {
		d.add(note, "flux", "if this node runs Flux, put flux on PATH", "neither flux nor /etc/flux was found: not a Flux node")
		return
	}
	if d.submit == nil || os.Getenv("FLUX_URI") != "" {
		d.submit = fluxSubmitter(in)
	}
	files, err := in.Files()
	if err != nil {
		d.add(warn, "flux", asRoot, "%v", err)
		return
	}
	if system, _ := filepath.Glob(in.Conf + "/system/conf.d/*.toml"); len(system) == 0 {
		d.add(warn, "flux", "muster install flux", "%s has no system instance: users' own instances need muster's shell plug-in", in.Conf)
		return
	}
	d.findings("flux", flux.Check(files, executable, os.ReadFile), in.Conf)
}

func (d *doctor) findings(scheduler string, all jobhooks.Findings, conf string) {
	for _, f := range all {
		d.add(f.Level, scheduler, f.Remedy, "%s", f.Text)
	}
	if len(all) == 0 {
		d.ok(scheduler, "%s names the hooks and the plug-in, and they are installed; --job tries them", conf)
	}
}

func executable(path string) error {
	if err := unix.Access(path, unix.X_OK); err != nil {
		return &os.PathError{Op: "execute", Path: path, Err: err}
	}
	return nil
}
