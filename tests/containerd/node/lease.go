package node

import (
	"context"
	"errors"
	"time"

	leasesapi "github.com/containerd/containerd/api/services/leases/v1"
	"github.com/containerd/containerd/v2/pkg/namespaces"
)

// Lease leaves a lease on one of muster's snapshots and on some blobs, like a pull that a reboot has interrupted.
func (n *Node) Lease(ctx context.Context, snapshot string, blobs []string) error {
	const id = "interrupted-pull"
	ctx, leases := namespaces.WithNamespace(ctx, "k8s.io"), leasesapi.NewLeasesClient(n.conn)
	labels := map[string]string{"containerd.io/gc.expire": time.Now().Add(24 * time.Hour).Format(time.RFC3339)}
	_, err := leases.Create(ctx, &leasesapi.CreateRequest{ID: id, Labels: labels})
	resources := []*leasesapi.Resource{{ID: snapshot, Type: "snapshots/muster"}}
	for _, blob := range blobs {
		resources = append(resources, &leasesapi.Resource{ID: blob, Type: "content"})
	}
	for _, r := range resources {
		_, added := leases.AddResource(ctx, &leasesapi.AddResourceRequest{ID: id, Resource: r})
		err = errors.Join(err, added)
	}
	return err
}
