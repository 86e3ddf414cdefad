package containerd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	containersapi "github.com/containerd/containerd/api/services/containers/v1"
	contentapi "github.com/containerd/containerd/api/services/content/v1"
	imagesapi "github.com/containerd/containerd/api/services/images/v1"
	leasesapi "github.com/containerd/containerd/api/services/leases/v1"
	namespacesapi "github.com/containerd/containerd/api/services/namespaces/v1"
	snapshotsapi "github.com/containerd/containerd/api/services/snapshots/v1"
	"github.com/containerd/containerd/v2/core/content"
	contentproxy "github.com/containerd/containerd/v2/core/content/proxy"
	"github.com/containerd/containerd/v2/core/images"
	"github.com/containerd/containerd/v2/core/leases"
	leasesproxy "github.com/containerd/containerd/v2/core/leases/proxy"
	"github.com/containerd/containerd/v2/core/snapshots"
	snapshotsproxy "github.com/containerd/containerd/v2/core/snapshots/proxy"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/errdefs"
	"github.com/containerd/platforms"
	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/muster-hpc/muster/configs/runtimes"
)

const (
	muster       = runtimes.SnapshotterName
	criNamespace = "k8s.io"
	// moveTimeout bounds the work in one namespace, which may include downloading the rest of its images.
	moveTimeout = 2 * time.Hour
)

// refLabel is the label by which an image's config keeps its layers in a snapshotter from garbage collection.
func refLabel(snapshotter string) string { return "containerd.io/gc.ref.snapshot." + snapshotter }

func (c *Client) content() content.Store {
	return contentproxy.NewContentStore(contentapi.NewContentClient(c.conn))
}

func (c *Client) snapshotter(name string) snapshots.Snapshotter {
	return snapshotsproxy.NewSnapshotter(snapshotsapi.NewSnapshotsClient(c.conn), name)
}

// eachNamespace calls f for each of containerd's namespaces.
func (c *Client) eachNamespace(ctx context.Context, f func(ctx context.Context) error) error {
	listing, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	list, err := namespacesapi.NewNamespacesClient(c.conn).List(listing, &namespacesapi.ListNamespacesRequest{})
	for _, ns := range list.GetNamespaces() {
		if c.CRIOnly && ns.Name != criNamespace {
			continue
		}
		ctx, cancel := context.WithTimeout(namespaces.WithNamespace(ctx, ns.Name), moveTimeout)
		err = errors.Join(err, f(ctx))
		cancel()
	}
	return err
}

// withLease protects what f creates from garbage collection, and collects garbage afterwards.
func (c *Client) withLease(ctx context.Context, f func(ctx context.Context) error) error {
	m := leasesproxy.NewLeaseManager(leasesapi.NewLeasesClient(c.conn))
	l, err := m.Create(ctx, leases.WithID(tempKey()), leases.WithExpiration(moveTimeout))
	if err != nil {
		return err
	}
	err = f(leases.WithLease(ctx, l.ID))
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 10*callTimeout)
	defer cancel()
	return errors.Join(err, m.Delete(ctx, l, leases.SynchronousDelete))
}

// endLeases deletes the leases of runs that were interrupted, as by a restart of containerd. They would keep their
// snapshots for hours.
func (c *Client) endLeases(ctx context.Context) error {
	m := leasesproxy.NewLeaseManager(leasesapi.NewLeasesClient(c.conn))
	all, err := m.List(ctx)
	for _, l := range all {
		if strings.HasPrefix(l.ID, tempPrefix) {
			err = errors.Join(err, ignoreNotFound(m.Delete(ctx, l, leases.SynchronousDelete)))
		}
	}
	return err
}

// An image is one root file system, with all the names that containerd has for it.
type image struct {
	names   []string
	config  content.Info
	layers  []ocispec.Descriptor
	diffIDs []digest.Digest
}

// unpackedIn lists the images of this platform that have layers in a snapshotter.
func (c *Client) unpackedIn(ctx context.Context, snapshotter string) (list []*image, _ error) {
	records, err := imagesapi.NewImagesClient(c.conn).List(ctx, &imagesapi.ListImagesRequest{})
	if err != nil {
		return nil, err
	}
	store, byConfig := c.content(), map[digest.Digest]*image{}
	for _, r := range records.Images {
		target := ocispec.Descriptor{MediaType: r.Target.MediaType, Digest: digest.Digest(r.Target.Digest), Size: r.Target.Size}
		manifest, err := images.Manifest(ctx, store, target, platforms.Default())
		img := &image{layers: manifest.Layers}
		if err == nil {
			img.config, err = store.Info(ctx, manifest.Config.Digest)
		}
		if errdefs.IsUnavailable(err) || ctx.Err() != nil {
			return nil, err
		}
		if img.config.Labels[refLabel(snapshotter)] == "" { // also an artifact, or an image for another platform
			continue
		}
		if byConfig[img.config.Digest] == nil {
			if img.diffIDs, err = images.RootFS(ctx, store, manifest.Config); err != nil {
				return nil, fmt.Errorf("image %s: %w", r.Name, err)
			}
			byConfig[img.config.Digest], list = img, append(list, img)
		}
		img = byConfig[img.config.Digest]
		img.names = append(img.names, r.Name)
	}
	return list, nil
}

// setRef points an image's config at its top layer in a snapshotter or, with "", releases the layers.
func (c *Client) setRef(ctx context.Context, config digest.Digest, snapshotter, top string) error {
	label := refLabel(snapshotter)
	_, err := c.content().Update(ctx, content.Info{Digest: config, Labels: map[string]string{label: top}}, "labels."+label)
	return err
}

// isUnregistered reports whether an error of a snapshot call means that containerd has not loaded the snapshotter.
func isUnregistered(err error) bool { return errdefs.IsInvalidArgument(err) }

// containers lists the containers of ctx's namespace, running or not, that have a snapshot of muster's.
func (c *Client) containers(ctx context.Context) ([]*containersapi.Container, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	list, err := containersapi.NewContainersClient(c.conn).List(ctx, &containersapi.ListContainersRequest{})
	return slices.DeleteFunc(list.GetContainers(), func(k *containersapi.Container) bool { return k.Snapshotter != muster || k.SnapshotKey == "" }), err
}

// Containers returns the IDs of the containers, running or not, that use muster's snapshotter. It needs no agent.
func (c *Client) Containers(ctx context.Context) (ids []string, _ error) {
	err := c.eachNamespace(ctx, func(ctx context.Context) error {
		list, err := c.containers(ctx)
		for _, container := range list {
			ids = append(ids, container.ID)
		}
		return err
	})
	return ids, err
}

// Users lists what still needs muster's snapshotter: containers, or if there are none, snapshots.
func (c *Client) Users(ctx context.Context) ([]string, error) {
	users, err := c.Containers(ctx)
	if err != nil || users != nil {
		return users, err
	}
	err = c.eachNamespace(ctx, func(ctx context.Context) error {
		keys, err := c.snapshotKeys(ctx)
		if err == nil && keys != nil { // on a busy node, containerd may not collect them for minutes
			err = c.withLease(ctx, func(context.Context) error { return nil })
			if err == nil {
				keys, err = c.snapshotKeys(ctx)
			}
		}
		users = append(users, keys...)
		return err
	})
	return users, err
}

// snapshotKeys lists muster's snapshots in ctx's namespace.
func (c *Client) snapshotKeys(ctx context.Context) (keys []string, _ error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	err := c.snapshotter(muster).Walk(ctx, func(_ context.Context, i snapshots.Info) error {
		keys = append(keys, i.Name)
		return nil
	})
	if isUnregistered(err) {
		return nil, nil
	}
	return keys, err
}
