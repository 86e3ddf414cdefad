package containerd

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	imagesapi "github.com/containerd/containerd/api/services/images/v1"
	snapshotsapi "github.com/containerd/containerd/api/services/snapshots/v1"
	"github.com/containerd/containerd/api/types"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/containerd/v2/plugins/snapshots/overlay/overlayutils"
	"github.com/containerd/errdefs"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/fieldmaskpb"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
)

// statTimeout ends the wait for a snapshot whose image is still being pulled. Such a snapshot exists.
const statTimeout = 2 * time.Second

// scratchPrefix begins the keys of snapshots that the agent hides from containerd, and removes when it starts.
const scratchPrefix = "muster half "

// ProbeOverlay mounts an overlay in the snapshotter's directory, as containers do.
func ProbeOverlay(root string) error {
	if err := overlayutils.Supported(root); err != nil {
		return fmt.Errorf("%s cannot hold the writable layers of containers: %w", root, err)
	}
	return nil
}

// ProbeAgent has the agent create and remove a snapshot, without containerd. Unless the snapshotter is needed, any answer
// will do.
func ProbeAgent(ctx context.Context, agentSocket string, snapshotterNeeded bool) error {
	conn, err := dial(agentSocket)
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	agent, key := snapshotsapi.NewSnapshotsClient(conn), scratchPrefix+rand.Text()
	if _, err = agent.Prepare(ctx, &snapshotsapi.PrepareSnapshotRequest{Key: key}); err == nil {
		_, err = agent.Remove(ctx, &snapshotsapi.RemoveSnapshotRequest{Key: key})
	}
	if code := status.Code(err); code == codes.DeadlineExceeded || code == codes.Unavailable {
		return fmt.Errorf("the agent does not answer: %w", err)
	}
	if err != nil && snapshotterNeeded {
		return fmt.Errorf("the agent's snapshotter does not work: %w", err)
	}
	return nil
}

// Audit returns an error if the CRI cannot start a container from one of its images in muster's snapshotter.
func (c *Client) Audit(ctx context.Context) error {
	ctx = namespaces.WithNamespace(ctx, criNamespace)
	list, err := c.unpackedIn(ctx, muster)
	if err != nil {
		return err
	}
	lost, err := c.lost(ctx, list)
	if err != nil {
		return err
	}
	if len(lost) > 0 {
		return fmt.Errorf("the snapshotter has lost %d of containerd's images, such as %s", len(lost), lost[0].names[0])
	}
	forgotten, err := c.forgotten(ctx, list)
	if len(forgotten) > 0 {
		return fmt.Errorf("containerd started before the agent, and its CRI has not loaded %s", forgotten[0].names[0])
	}
	return err
}

// Repair corrects what Audit finds. containerd keeps its own records of snapshots, and neither pulls nor unpacks a layer
// that has one. So Repair releases everything that keeps the record of a lost snapshot from garbage collection. The
// images concerned are left in the previous snapshotter, from which Import takes them, or are removed.
func (c *Client) Repair(ctx context.Context, previous string) (notes []string, _ error) {
	err := c.eachNamespace(ctx, func(ctx context.Context) error {
		if err := c.endLeases(ctx); err != nil {
			return err
		}
		list, err := c.unpackedIn(ctx, muster)
		if err != nil {
			return err
		}
		lost, err := c.lost(ctx, list)
		if err != nil || len(lost) == 0 {
			return err
		}
		notes = append(notes, fmt.Sprintf("the snapshotter had lost %d images", len(lost)))
		return c.withLease(ctx, func(leased context.Context) error {
			if err := errors.Join(c.removeLostWrites(leased), c.releaseLostLeases(leased)); err != nil {
				return err
			}
			return c.abandon(ctx, lost, previous, &notes)
		})
	})
	if err != nil {
		return notes, err
	}
	return notes, errors.Join(c.removeOrphans(ctx), c.remind(namespaces.WithNamespace(ctx, criNamespace)))
}

// Abandon lets containerd collect those of muster's snapshots that no container uses. It needs no agent. An image that
// has not been exported is unpacked if containerd has its blobs, and is otherwise removed, so that it is pulled again.
func (c *Client) Abandon(ctx context.Context, to string) (notes []string, _ error) {
	err := c.eachNamespace(ctx, func(ctx context.Context) error {
		if err := c.endLeases(ctx); err != nil {
			return err
		}
		list, err := c.unpackedIn(ctx, muster)
		if err != nil || len(list) == 0 {
			return err
		}
		return c.withLease(ctx, func(context.Context) error { return c.abandon(ctx, list, to, &notes) })
	})
	if err == nil {
		err = c.releasePulls(namespaces.WithNamespace(ctx, criNamespace))
	}
	return notes, errors.Join(err, c.removeOrphans(ctx))
}

func (c *Client) abandon(ctx context.Context, list []*image, to string, notes *[]string) error {
	if err := (move{c: c, from: muster, to: to, blobs: true}).each(ctx, list, c.remover(ctx, notes)); err != nil {
		return err
	}
	for _, img := range list {
		if err := ignoreNotFound(c.setRef(ctx, img.config.Digest, muster, "")); err != nil {
			return err
		}
	}
	return nil
}

// ifLost calls f if the snapshotter does not have a snapshot. It waits for containerd to reconnect to a restarted agent.
func (c *Client) ifLost(ctx context.Context, key string, f func() error) error {
	for deadline := time.Now().Add(callTimeout); ; time.Sleep(pollInterval) {
		stat, cancel := context.WithTimeout(ctx, statTimeout)
		_, err := c.snapshotter(muster).Stat(stat, key)
		cancel()
		switch {
		case err == nil, errdefs.IsDeadlineExceeded(err):
			return ctx.Err()
		case errdefs.IsNotFound(err):
			return ignoreNotFound(f())
		case !errdefs.IsUnavailable(err) || time.Now().After(deadline):
			return fmt.Errorf("containerd cannot use the snapshotter: %w", err)
		}
	}
}

func ignoreNotFound(err error) error {
	if errdefs.IsNotFound(err) {
		return nil
	}
	return err
}

// lost returns the images whose top layer the snapshotter does not have.
func (c *Client) lost(ctx context.Context, list []*image) (lost []*image, _ error) {
	for _, img := range list {
		err := c.ifLost(ctx, img.config.Labels[refLabel(muster)], func() error {
			lost = append(lost, img)
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	return lost, nil
}

// removeLostWrites removes the records of containers' lost snapshots. The containers can still be deleted.
func (c *Client) removeLostWrites(ctx context.Context) error {
	list, err := c.containers(ctx)
	for _, container := range list {
		key := container.SnapshotKey
		if err := c.ifLost(ctx, key, func() error { return c.snapshotter(muster).Remove(ctx, key) }); err != nil {
			return err
		}
	}
	return err
}

// forgotten returns the images that the CRI does not list. It skips those whose snapshotter fails while it starts.
func (c *Client) forgotten(ctx context.Context, list []*image) ([]*image, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	known, err := cri.NewImageServiceClient(c.conn).ListImages(ctx, &cri.ListImagesRequest{})
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(slices.Clone(list), func(img *image) bool {
		return slices.ContainsFunc(known.Images, func(k *cri.Image) bool { return k.Id == img.config.Digest.String() })
	}), nil
}

// remind makes the CRI load the images that it has skipped, by an update that changes nothing. Some cannot be pulled
// again, such as a sandbox image that came with the node.
func (c *Client) remind(ctx context.Context) error {
	list, err := c.unpackedIn(ctx, muster)
	if err == nil {
		list, err = c.forgotten(ctx, list)
	}
	for _, img := range list {
		for _, name := range img.names {
			_, e := imagesapi.NewImagesClient(c.conn).Update(ctx, &imagesapi.UpdateImageRequest{
				Image: &imagesapi.Image{Name: name, Target: &types.Descriptor{}}, UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{"labels.muster/unset"}},
			})
			err = errors.Join(err, e)
		}
	}
	for deadline := time.Now().Add(callTimeout); err == nil && len(list) > 0 && time.Now().Before(deadline); {
		time.Sleep(pollInterval)
		list, err = c.forgotten(ctx, list)
	}
	return err
}
