// Package containerd stages, mounts and pins the images of containerd's snapshotter (images.go, pins.go). In the
// background it
//
//  1. verifies the diff IDs of layers whose download has ended, for which some containers wait (diffids.go);
//  2. resumes incomplete images, and removes those from containerd that cannot be read (withdraw.go);
//  3. unmounts complete images that no container uses (idle.go);
//  4. reduces the cache on a full disk (disk.go).
package containerd

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/daemon/containerd/client"
	"github.com/muster-hpc/muster/agent/internal/daemon/pullthrough"
	"github.com/muster-hpc/muster/agent/internal/swarm"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/panics"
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

	// WithFileSecret adds the credentials in the node's private files, which containerd uses too, to an image's secret.
	WithFileSecret func(image string, secret map[string]string) map[string]string
}

// checkInterval is how often the images are looked at in the background.
const checkInterval = 2 * time.Second

// A Service is the running snapshotter. A nil one has no images.
type Service struct {
	snapshotter *snapshotter.Snapshotter
	supervisor  *supervisor
	stop        context.CancelFunc
	background  sync.WaitGroup
}

// Serve answers containerd on the agent's socket, until Close. Without root or after an error it returns nil, and the
// agent runs without a snapshotter.
func Serve(s *control.Server, o Options) *Service {
	if os.Geteuid() != 0 {
		return nil
	}
	pins, err := loadPins(o.Store)
	if err != nil {
		o.Swarm.Log.Warn("cannot read all pins; some images will need their registry after a reboot", "cause", err)
	}
	served := images{o, pins, &diffIDs{cache: o.Swarm.Cache}, new(usageTable), newRefusalTable(o.Store), new(client.Client)}
	o.Mirror.Secrets.Renewed = served.renew // before the mirror listens
	sn, err := snapshotter.New(o.Swarm.Context(), snapshotter.Options{
		Dir: filepath.Join(o.Store.Dir(), "state", "containerd"), Images: served,
		Trees: o.Trees, RequireLazy: o.RequireLazy, Log: o.Log, Admit: served.admitContainer,
		Unpack: func(ref string) bool { return slices.Contains(o.Unpack, "*") || origin.InRepositories(ref, o.Unpack) },
	})
	if err != nil {
		o.Swarm.Log.Warn("the containerd snapshotter is unavailable", "cause", err)
		snapshotter.RegisterUnavailable(s.Also(), err)
		return nil
	}
	sn.Register(served.containerd.Observe(s.Also()))
	for _, j := range o.Swarm.JobsOf(resolve.ContainerdJob, 0) { // an earlier version did not pin what it mounted
		o.Swarm.Go(func() {
			if s, err := j.Until(o.Swarm.Context(), control.HostState.Done); err == nil && s.Mount != "" {
				served.mounted(j)
			}
		})
	}
	ctx, stop := context.WithCancel(o.Swarm.Context())
	v := &Service{snapshotter: sn, supervisor: &supervisor{images: served}, stop: stop}
	v.repeat(ctx, served.verifyLayers)
	v.repeat(ctx, v.supervisor.check)
	v.repeat(ctx, func(ctx context.Context) { served.unmountIdle(ctx, sn.InUse) })
	if o.DiskLimit > 0 {
		v.background.Go(func() { limitDisk(ctx, o.Store, o.DiskLimit, o.Log) })
	}
	return v
}

// repeat begins with containerd's first image, so that the agent of a node without containerd is not woken.
func (v *Service) repeat(ctx context.Context, f func(context.Context)) {
	v.background.Go(func() {
		_ = await.Chan(ctx, v.supervisor.pins.used)
		for await.Sleep(ctx, checkInterval) == nil {
			panics.Log(func() { f(ctx) })
		}
	})
}

// Close waits for the background work. Mounts stay.
func (v *Service) Close() {
	if v != nil {
		v.stop()
		v.background.Wait()
		_ = v.snapshotter.Close()
	}
}

// Status returns the idle images, which are not among the swarm's jobs, and the recently withdrawn ones.
func (v *Service) Status(jobs []*swarm.Job) (idle []control.JobStatus, withdrawn []control.WithdrawnImage) {
	if v == nil {
		return nil, nil
	}
	return v.supervisor.usage.idleImages(jobs), v.supervisor.withdrawn()
}
