// Package containerd stages, mounts and pins the images of containerd's snapshotter.
package containerd

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"sync"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/daemon/pullthrough"
	"github.com/muster-hpc/muster/agent/internal/swarm"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/agent/store"
)

// Options configure Serve. Those without a comment are as in agent.Options.
type Options struct {
	Swarm       *swarm.Swarm           // whose owner is a jobmount.Table
	Mirror      *pullthrough.Source    // which sees containerd's credentials
	Allowed     func(ref string) error // the site's image policy
	Store       *store.Store
	Trees       snapshotter.Trees
	RequireLazy bool
	Unpack      []string
	DiskLimit   int
	Log         *slog.Logger
}

// Serve answers containerd on the agent's socket, until closes is called. Without root or after an error, the agent runs
// without a snapshotter.
func Serve(s *control.Server, o Options) (closes func()) {
	if os.Geteuid() != 0 {
		return func() {}
	}
	pins, err := loadPins(o.Store)
	if err != nil {
		o.Swarm.Log.Warn("cannot read all pins; some images will need their registry after a reboot", "cause", err)
	}
	served := images{o, pins}
	o.Mirror.Secrets.Renewed = served.renew // before the mirror listens
	sn, err := snapshotter.New(o.Swarm.Context(), snapshotter.Options{
		Dir: filepath.Join(o.Store.Dir(), "state", "containerd"), Images: served,
		Trees: o.Trees, RequireLazy: o.RequireLazy, Log: o.Log,
		Unpack: func(ref string) bool { return origin.InRepositories(ref, o.Unpack) },
	})
	if err != nil {
		o.Swarm.Log.Warn("the containerd snapshotter is unavailable", "cause", err)
		snapshotter.RegisterUnavailable(s.Also(), err)
		return func() {}
	}
	sn.Register(s.Also())
	for _, j := range o.Swarm.JobsOf(resolve.ContainerdJob, 0) { // an earlier version did not pin what it mounted
		o.Swarm.Go(func() {
			if s, err := j.Until(o.Swarm.Context(), control.HostState.Done); err == nil && s.Mount != "" {
				served.mounted(j)
			}
		})
	}
	ctx, stop := context.WithCancel(o.Swarm.Context())
	var limiter sync.WaitGroup
	if o.DiskLimit > 0 {
		limiter.Go(func() { limitDisk(ctx, o.Store, o.DiskLimit, o.Log) })
	}
	return func() {
		stop()
		limiter.Wait()
		_ = sn.Close()
	}
}
