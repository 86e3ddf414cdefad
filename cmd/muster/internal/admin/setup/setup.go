// Package setup takes a node from an installed muster to one that runs jobs:
//
//  1. Install the scheduler's plug-in and hooks (package install).
//  2. Point agent.yaml at the controller, and list the shared file systems and the way to registries in it.
//  3. On the controller, create the cluster's CA and start the issuer.
//  4. Enroll with MUNGE or Slurm's key (package enroll) and start the agent. A drop-in enrolls again whenever the agent starts without
//     a valid certificate, as on a diskless node.
//  5. Have the scheduler reload.
//
// Every step can be repeated. If one fails, the scheduler's configuration files are restored.
package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/internal/sharedfs"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/entry"
	"github.com/muster-hpc/muster/peer"
)

// caDir is where muster-issuer.service expects the CA. It is not under /etc/muster, which sites copy to all nodes.
const caDir = "/var/lib/muster-ca/ca"

// Options describe the setup of one node.
type Options struct {
	Config       *config.Config
	Install      install.Slurm // under Flux, only the paths and Build apply
	Scheduler    string        // "slurm" or "flux"; empty: detect
	IsController bool
	Controller   string   // its host name; empty: from the scheduler's configuration
	Seeds        []string // for cluster.seeds
	NoStart      bool     // prepare a node image: enroll and start at boot
}

// Run sets up this node.
func (o Options) Run(ctx context.Context, c *install.Change) error {
	if err := o.check(ctx, c); err != nil {
		return err
	}
	s, err := o.findScheduler(ctx)
	if err != nil {
		return err
	}
	settings, err := o.settings(ctx, s)
	if err != nil {
		return err
	}
	// Nodes need the issuer even while slurm.conf has to wait for them.
	installErr := s.install(ctx, c)
	if installErr != nil && !errors.Is(installErr, install.ErrNodesFirst) {
		return installErr
	}
	installed := len(c.Files)
	if err := o.setUpAgent(ctx, c, settings); err != nil {
		return install.Restore(c.Files[:installed], err)
	}
	switch {
	case installErr != nil:
		c.Note("%v", installErr)
	case o.NoStart:
	case c.DryRun:
		c.Note("setup would apply the scheduler's new configuration")
	default:
		return s.activate(ctx, c, c.Files[:installed])
	}
	return nil
}

// setUpAgent configures, enrolls and starts the agent, and on the controller the issuer.
func (o Options) setUpAgent(ctx context.Context, c *install.Change, settings sections) error {
	o.egress(c, settings)
	if binds := sharedBinds(c, o.Config.Entry, sharedfs.Configured()); len(binds) > 0 {
		settings["entry"] = map[string]any{"binds": additions(binds)}
	}
	if err := addSettings(c, config.DefaultFile, settings); err != nil {
		return err
	}
	if runtime.AppArmorRestricts() {
		if err := (install.AppArmor{Muster: o.Install.Site.Muster, Hooks: o.Install.Site.Hooks}).Apply(ctx, c); err != nil {
			return err
		}
	}
	if err := writeUnits(c, o.Install.Site.Muster); err != nil {
		return err
	}
	issuer := cmp.Or(o.Config.Cluster.Issuer, settings["cluster"]["issuer"].(string))
	if c.DryRun {
		o.describeStart(c, issuer)
		return nil
	}
	return o.start(ctx, c, issuer)
}

func (o Options) check(ctx context.Context, c *install.Change) error {
	if os.Geteuid() != 0 && !c.DryRun {
		return errors.New("setup must run as root")
	}
	_, noCA := os.Stat(filepath.Join(caDir, peer.CAKeyFile))
	if _, err := peer.LoadIdentity(o.Config.Cluster.Keys); err == nil && o.IsController && noCA != nil {
		return fmt.Errorf("this node already belongs to a cluster: move that cluster's CA to %s, or delete %s to start a new one",
			caDir, o.Config.Cluster.Keys)
	}
	if have := o.Config.Cluster.Seeds; len(o.Seeds) > 0 && len(have) > 0 && !slices.Equal(have, o.Seeds) {
		return fmt.Errorf("cluster.seeds is already %s: change it in %s", strings.Join(have, ","), config.DefaultFile)
	}
	if o.NoStart && o.Install.Configless { // the image may get Slurm's key only at boot
		return nil
	}
	return realmOf(install.FindSlurm(ctx, o.Install.Prefix, o.Install.Conf)).Available()
}

// settings returns what agent.yaml needs, by section and key.
func (o Options) settings(ctx context.Context, s scheduler) (sections, error) {
	names, addrs := s.names, s.addrs
	switch {
	case o.Controller != "":
		names, addrs = []string{install.ShortName(o.Controller)}, []string{o.Controller}
	case len(names) > 0:
	case o.IsController:
		names, addrs = []string{NodeName(ctx, o.Config)}, []string{install.Hostname()}
	default:
		return nil, errors.New("the scheduler's configuration does not name the controller: use 'muster setup node CONTROLLER'")
	}
	settings := sections{"cluster": {"issuer": addrs[0], "join": addrs, "schedulers": names}}
	if o.IsController && s.user != "" && s.user != "root" && s.user != o.Config.Hooks.SlurmUser {
		settings["hooks"] = map[string]any{"slurm-user": s.user}
	}
	return settings, nil
}

// sharedBinds returns the shared file systems to add to entry.binds.
func sharedBinds(c *install.Change, e entry.Config, mounts []sharedfs.Mount) (binds []string) {
	for _, m := range e.Unbound(mounts) {
		bound := entry.Config{Binds: []string{m.Path}}
		switch {
		case m.HidesImage():
			c.Note("containers do not get %s (%s), which could hide an image's own files: add it to entry.binds if jobs need it", m.Path, m.Type)
		case strings.ContainsAny(m.Path, ":,") || bound.Check() != nil || bound.Mistakes() != nil:
			c.Note("containers do not get %q (%s): add a parent directory to entry.binds", m.Path, m.Type)
		default:
			binds = append(binds, m.Path)
			c.Note("containers get the shared file system %s (%s): see entry.binds", m.Path, m.Type)
		}
	}
	return binds
}

// describeStart notes the steps that a dry run leaves out.
func (o Options) describeStart(c *install.Change, issuer string) {
	units := "muster-agent.service"
	if o.IsController {
		c.Note("setup would create the cluster's CA in %s, unless it exists", caDir)
		units = "muster-issuer.service and " + units
	}
	if o.NoStart {
		c.Note("setup would enable %s", units)
		return
	}
	c.Note("setup would enroll this node with %s, and enable and restart %s", issuer, units)
}

func (o Options) start(ctx context.Context, c *install.Change, issuer string) error {
	if o.IsController {
		if err := peer.Init(caDir); err != nil && !errors.Is(err, fs.ErrExist) {
			return err
		}
		if err := enable(ctx, "muster-issuer.service", !o.NoStart); err != nil {
			return err
		}
		c.Note("back up the cluster's CA in %s, and keep it off compute nodes", caDir)
	}
	if !o.NoStart {
		name, err := Join{Issuer: issuer, Munge: true}.Run(ctx, o.Config)
		if err != nil {
			return fmt.Errorf("%w; has 'muster setup controller' run on %s?", err, issuer)
		}
		c.Note("enrolled as %s; check the node with 'muster doctor'", name)
	}
	return enable(ctx, "muster-agent.service", !o.NoStart)
}
