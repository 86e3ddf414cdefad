package containerd

import (
	"context"

	leasesapi "github.com/containerd/containerd/api/services/leases/v1"
	"github.com/containerd/containerd/v2/core/leases"
	leasesproxy "github.com/containerd/containerd/v2/core/leases/proxy"
	"github.com/opencontainers/go-digest"
)

// leasedSnapshot is the type of a lease's resource that is one of muster's snapshots.
const leasedSnapshot = "snapshots/" + muster

// eachLeased calls f for everything that a lease of ctx's namespace holds. release takes it out of that lease.
func (c *Client) eachLeased(ctx context.Context, f func(l leases.Lease, r leases.Resource, release func() error) error) error {
	m := leasesproxy.NewLeaseManager(leasesapi.NewLeasesClient(c.conn))
	all, err := m.List(ctx)
	for _, l := range all {
		resources, _ := m.ListResources(ctx, l) // it may have ended
		for _, r := range resources {
			if err := f(l, r, func() error { return m.DeleteResource(ctx, l, r) }); err != nil {
				return err
			}
		}
	}
	return err
}

// releaseLostLeases takes lost snapshots out of leases, such as those of interrupted pulls.
func (c *Client) releaseLostLeases(ctx context.Context) error {
	return c.eachLeased(ctx, func(_ leases.Lease, r leases.Resource, release func() error) error {
		if r.Type != leasedSnapshot {
			return nil
		}
		return c.ifLost(ctx, r.ID, release)
	})
}

// releasePulls frees muster's snapshots from interrupted pulls, whose leases last a day. They hold the snapshots
// themselves, and the image's config, which refers to them. The CRI must have left the snapshotter.
func (c *Client) releasePulls(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, moveTimeout)
	defer cancel()
	return c.eachLeased(ctx, func(l leases.Lease, r leases.Resource, release func() error) error {
		if l.Labels["containerd.io/gc.expire"] == "" { // a program keeps it on purpose
			return nil
		}
		switch r.Type {
		case leasedSnapshot:
			return ignoreNotFound(release())
		case "content":
			return ignoreNotFound(c.setRef(ctx, digest.Digest(r.ID), muster, ""))
		}
		return nil
	})
}
