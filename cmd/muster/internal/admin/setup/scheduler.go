package setup

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/jobhooks/flux"
)

// A scheduler is what setup needs of Slurm or Flux.
type scheduler struct {
	names, addrs    []string // of the controllers, the primary first
	user            string   // SlurmUser
	install, reload func(context.Context, *install.Change) error
}

// activate has the scheduler load the installed files. If it refuses, it gets its previous configuration back.
func (s scheduler) activate(ctx context.Context, c *install.Change, installed []install.File) error {
	err := s.reload(ctx, c)
	if err == nil {
		return nil
	}
	edited := &install.Change{Files: slices.Clone(c.Files)}
	err = install.Restore(installed, err)
	if again := s.reload(context.WithoutCancel(ctx), edited); again != nil { // some daemons may have taken the new files
		return fmt.Errorf("%w; reloading fails with the previous configuration too", err)
	}
	return err
}

func (o Options) findScheduler(ctx context.Context) (scheduler, error) {
	slurm := install.FindSlurm(ctx, o.Install.Prefix, o.Install.Conf)
	if o.Scheduler == "slurm" || o.Scheduler == "" && slurm.Version != 0 && (slurm.Conf != "" || o.Install.Configless) {
		return o.slurm(ctx, slurm)
	}
	if in := install.FindFlux(ctx, o.Install.Prefix, o.Install.Conf); in.Conf != "" && in.Prefix != "" {
		return o.flux(in)
	}
	return scheduler{}, errors.New("no scheduler configuration found: use --prefix and --conf, or --configless")
}

func (o Options) slurm(ctx context.Context, in install.SlurmInstallation) (scheduler, error) {
	cluster, err := in.Cluster()
	if err != nil && !o.Install.Configless {
		return scheduler{}, fmt.Errorf("read slurm.conf (--conf): %w", err)
	}
	s := scheduler{install: o.Install.Apply, user: cluster.Get("SlurmUser")}
	for _, h := range cluster.Controllers() {
		s.names, s.addrs = append(s.names, install.ShortName(h.Name)), append(s.addrs, h.Addr)
	}
	if o.IsController && len(s.names) > 0 && s.names[0] != install.Hostname() && s.names[0] != "localhost" {
		return s, fmt.Errorf("the primary controller is %s: on this node, run 'muster setup node'", s.names[0])
	}
	if o.IsController && !o.NoStart {
		if err := checkReconfigurable(ctx, in, cluster); err != nil {
			return s, err
		}
	}
	s.reload = func(ctx context.Context, c *install.Change) error {
		if o.IsController {
			return reconfigure(ctx, c, in, cluster)
		}
		if c.Changed(in.Conf) && systemctl(ctx, "is-active", "slurmd.service") == nil { // the node has its own copy
			return systemctl(ctx, "reload", "slurmd.service")
		}
		return nil
	}
	return s, nil
}

func (o Options) flux(in install.FluxInstallation) (scheduler, error) {
	if o.Install.Pyxis != nil || o.Install.Configless || o.Install.NodesReady {
		return scheduler{}, errors.New("--pyxis, --configless and --nodes-ready apply only to Slurm")
	}
	site := flux.Site{Muster: o.Install.Site.Muster, Jobs: o.Install.Site.Jobs, Hooks: install.FluxHooks, Plugin: install.FluxPlugin, Flux: in.Conf}
	s := scheduler{install: install.Flux{Build: o.Install.Build, Site: site}.Apply}
	files, err := in.Files()
	if leader := flux.Leader(files); leader != "" {
		s.names, s.addrs = []string{install.ShortName(leader)}, []string{leader}
	}
	s.reload = func(ctx context.Context, c *install.Change) error {
		if !o.IsController {
			return nil
		}
		// Only the owner of a running instance can list plug-ins, and reload.
		if _, err := in.Run(ctx, "jobtap", "list"); err != nil {
			c.Note("Flux has not reloaded (%v): as the instance owner, run 'flux config reload' and 'flux jobtap load perilog.so'", err)
			return nil
		}
		return in.Reload(ctx)
	}
	return s, err
}
