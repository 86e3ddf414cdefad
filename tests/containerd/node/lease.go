package node

import (
	"context"

	leasesapi "github.com/containerd/containerd/api/services/leases/v1"
	"github.com/containerd/containerd/v2/pkg/namespaces"
)

// LeaseSnapshot leaves a lease on one of muster's snapshots, like a pull that a reboot has interrupted.
func (n *Node) LeaseSnapshot(ctx context.Context, key string) error {
	ctx, leases := namespaces.WithNamespace(ctx, "k8s.io"), leasesapi.NewLeasesClient(n.conn)
	created, err := leases.Create(ctx, &leasesapi.CreateRequest{ID: "interrupted-pull"})
	if err != nil {
		return err
	}
	resource := &leasesapi.Resource{ID: key, Type: "snapshots/muster"}
	_, err = leases.AddResource(ctx, &leasesapi.AddResourceRequest{ID: created.Lease.ID, Resource: resource})
	return err
}
