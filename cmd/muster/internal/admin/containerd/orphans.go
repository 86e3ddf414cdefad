package containerd

import (
	"context"
	"errors"
	"os"
	"slices"

	containersapi "github.com/containerd/containerd/api/services/containers/v1"
	tasksapi "github.com/containerd/containerd/api/services/tasks/v1"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
)

// criKindLabel marks the containers and sandboxes that the CRI has created.
const criKindLabel = "io.cri-containerd.kind"

// removeOrphans deletes the containers that the CRI removed while containerd had not loaded muster's snapshotter. The CRI
// then reports success and forgets them, but their records stay, and keep their snapshots for good.
func (c *Client) removeOrphans(ctx context.Context) error {
	ctx = namespaces.WithNamespace(ctx, criNamespace)
	orphans, err := c.orphans(ctx)
	if err != nil || len(orphans) == 0 {
		return err
	}
	return c.withLease(ctx, func(ctx context.Context) (errs error) {
		for _, orphan := range orphans {
			_, err := containersapi.NewContainersClient(c.conn).Delete(ctx, &containersapi.DeleteContainerRequest{ID: orphan.ID})
			if status.Code(err) != codes.NotFound { // the CRI may have been deleting it
				errs = errors.Join(errs, err)
			}
		}
		return errs
	})
}

// orphans lists the CRI's containers that it did not load when containerd started, and that have no process.
func (c *Client) orphans(ctx context.Context) ([]*containersapi.Container, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	started, err := os.Stat(c.socket)
	if err != nil {
		return nil, err
	}
	list, err := c.containers(ctx)
	runtime, tasks := cri.NewRuntimeServiceClient(c.conn), tasksapi.NewTasksClient(c.conn)
	return slices.DeleteFunc(list, func(k *containersapi.Container) bool {
		if !k.CreatedAt.AsTime().Before(started.ModTime()) {
			return true // the CRI may still be creating it
		}
		var err error
		switch k.Labels[criKindLabel] {
		case "container":
			_, err = runtime.ContainerStatus(ctx, &cri.ContainerStatusRequest{ContainerId: k.ID})
		case "sandbox":
			_, err = runtime.PodSandboxStatus(ctx, &cri.PodSandboxStatusRequest{PodSandboxId: k.ID})
		}
		if status.Code(err) != codes.NotFound {
			return true
		}
		_, err = tasks.Get(ctx, &tasksapi.GetRequest{ContainerID: k.ID})
		return status.Code(err) != codes.NotFound
	}), err
}
