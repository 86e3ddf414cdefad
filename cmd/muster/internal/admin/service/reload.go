package service

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
	"github.com/muster-hpc/muster/lazyfs/mountd"
	"github.com/muster-hpc/muster/peer"
)

// Reloadable lists the settings that SIGHUP applies. A change to any other is reported as needing a restart.
var Reloadable = []string{
	"log.level", "origin.plain-http", "origin.certs-dir", "origin.connections", "origin.resolve-patience",
	"origin.proxy", "origin.no-proxy", "agent.registries", "agent.registry-networks", "policy.command", "policy.job-nodes-only",
	"hooks.deadline", "hooks.patience", "hooks.retries", "hooks.slurm-user", "hooks.pyxis-defaults", "run.writable-size",
	"run.share", "run.share-files", "pull",
	"entry.profiles", "entry.binds", "entry.libraries", "entry.env", "entry.cdi", "entry.cdi-dirs",
}

// published are the settings in effect, and their snapshot.
type published struct {
	config   config.Config
	snapshot config.Snapshot
}

// Settings returns the settings in effect.
func (d *Daemon) Settings() (config.Config, config.Snapshot) {
	p := d.snapshot.Load()
	return p.config, p.snapshot
}

// publish makes hooks and steps use c.
func (d *Daemon) publish(c config.Config) (err error) {
	p := published{config: c}
	if d.o.Publish {
		if p.snapshot, err = config.Publish(c, d.o.File); err != nil {
			return fmt.Errorf("saving the settings for hooks: %w", err)
		}
	}
	d.snapshot.Store(&p)
	return nil
}

// accessProblem says why users' steps cannot read the settings in effect, or returns "".
func (d *Daemon) accessProblem() string {
	_, snapshot := d.Settings()
	if !snapshot.IsPrivate || d.o.HasHooks == nil || !d.o.HasHooks() {
		return ""
	}
	file := cmp.Or(d.o.File, config.DefaultFile)
	return fmt.Sprintf("users cannot read %s, so their tasks cannot enter an image; run 'chmod o+r %[1]s' and reload the agent", file)
}

// reload handles SIGHUP. The sender of a signal gets no reply, so anything that was not applied is logged as an error,
// which no log level hides, and stays in the status of the agent and of its systemd unit.
func (d *Daemon) reload() {
	var problem string
	switch restart, err := d.apply(); {
	case err != nil:
		slog.Error("reload failed; the previous settings remain in effect", "cause", err)
		problem = "reload failed: " + strings.Join(strings.Fields(err.Error()), " ")
	case len(restart) > 0:
		slog.Error("reloaded, but some changed settings are not in effect", "needs a restart", restart)
		problem = "restart needed to apply " + strings.Join(restart, ", ")
	default:
		slog.Info("reloaded the configuration, certificates and gossip keys")
		problem = d.accessProblem()
	}
	d.agent.SetConfigProblem(problem)
	_ = mountd.Notify("STATUS=" + problem)
}

// apply reads the configuration, applies the reloadable settings and returns the other keys that changed since startup.
func (d *Daemon) apply() (restart []string, err error) {
	loaded, err := d.o.Load()
	if err != nil {
		return nil, err
	}
	effective := d.o.Config
	current := config.Settings(&effective)
	for i, s := range config.Settings(&loaded) {
		if slices.Contains(Reloadable, s.Key) {
			current[i].Value.Set(s.Value)
		}
	}
	r, err := registries.New(effective, d.o.Version, d.countRequest)
	if err != nil {
		return nil, err
	}
	if err := d.ReloadKeys(); err != nil {
		return nil, err
	}
	if err := d.publish(effective); err != nil {
		return nil, err
	}
	d.registries.Swap(r).CloseIdle()
	return Changed(effective, loaded), d.o.Level.UnmarshalText([]byte(effective.Log.Level))
}

// Changed returns the keys of the settings in which two configurations differ.
func Changed(a, b config.Config) (keys []string) {
	others := config.Settings(&b)
	for i, s := range config.Settings(&a) {
		if !sameValue(s.Value, others[i].Value) {
			keys = append(keys, s.Key)
		}
	}
	return keys
}

// sameValue treats an empty list and an absent one as equal.
func sameValue(a, b reflect.Value) bool {
	return a.Kind() == reflect.Slice && a.Len()+b.Len() == 0 || reflect.DeepEqual(a.Interface(), b.Interface())
}

// ReloadKeys makes the agent use the certificate and gossip keys that are now in cluster.keys.
func (d *Daemon) ReloadKeys() error {
	keys, err := d.gossipKeys()
	if err != nil {
		return err
	}
	if err := d.o.Identity.Reload(); err != nil || keys == nil {
		return err
	}
	return d.agent.SetGossipKeys(keys)
}

// gossipKeys returns nil if the node has no key file, which disables gossip.
func (d *Daemon) gossipKeys() ([][]byte, error) {
	keys, err := peer.LoadGossipKeys(filepath.Join(d.o.Config.Cluster.Keys, peer.GossipFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return keys, err
}
