package containerd

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"

	diffapi "github.com/containerd/containerd/api/services/diff/v1"
	imagesapi "github.com/containerd/containerd/api/services/images/v1"
	"github.com/containerd/containerd/api/types"
	"github.com/containerd/containerd/v2/core/mount"
	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/errdefs"
	"github.com/opencontainers/image-spec/identity"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/muster-hpc/muster/agent/origin"
)

// lazyLabel marks a snapshot of muster's whose directory is empty, because the agent mounts its image.
const lazyLabel = "muster/image"

// errNoSource means that a layer can be neither copied nor unpacked.
var errNoSource = errors.New("this node cannot unpack its layers")

// Import gives muster's snapshotter the images that the CRI has in another one. The CRI does not pull them again, and
// cannot unpack them if their blobs were discarded. The notes name those that have to be pulled again.
func (c *Client) Import(ctx context.Context, from string) (notes []string, _ error) {
	ctx, cancel := context.WithTimeout(namespaces.WithNamespace(ctx, criNamespace), moveTimeout)
	defer cancel()
	err := move{c: c, from: from, to: muster}.all(ctx, func(img *image, cause error) error {
		notes = append(notes, fmt.Sprintf("image %s cannot be used until it is removed and pulled again: %v", img.names[0], cause))
		return nil
	})
	return notes, err
}

// Export gives another snapshotter the images that muster's has. The agent unpacks the lazy layers.
// An image that it cannot complete, or that does not fit, is removed so that it is pulled again; the notes name those.
// Unless repositories is nil, only their images are exported.
func (c *Client) Export(ctx context.Context, to, agentSocket string, repositories []string) (notes []string, _ error) {
	agent, err := dial(agentSocket)
	if err != nil {
		return nil, err
	}
	defer agent.Close()
	m := move{c: c, from: muster, to: to, agent: diffapi.NewDiffClient(agent), only: repositories}
	err = c.eachNamespace(ctx, func(ctx context.Context) error { return m.all(ctx, c.remover(ctx, &notes)) })
	return notes, err
}

// remover returns a function that removes an image whose layers are lost, and adds a note.
func (c *Client) remover(ctx context.Context, notes *[]string) func(*image, error) error {
	return func(img *image, cause error) error {
		for _, name := range img.names {
			_, err := imagesapi.NewImagesClient(c.conn).Delete(ctx, &imagesapi.DeleteImageRequest{Name: name})
			if err != nil && status.Code(err) != codes.NotFound {
				return err
			}
		}
		*notes = append(*notes, fmt.Sprintf("image %s was removed and has to be pulled again: %v", img.names[0], cause))
		return nil
	}
}

// A move copies images from one snapshotter to another. The originals stay.
type move struct {
	c        *Client
	from, to string
	agent    diffapi.DiffClient // for lazy layers
	only     []string           // repositories; nil: all
	blobs    bool               // the source cannot be read: use only the blobs that containerd has
}

// all copies the images of ctx's namespace, and calls lost for those whose layers are not to be had.
func (m move) all(ctx context.Context, lost func(*image, error) error) error {
	list, err := m.c.unpackedIn(ctx, m.from)
	if err != nil {
		return err
	}
	if m.only != nil {
		list = slices.DeleteFunc(list, func(img *image) bool {
			return !slices.ContainsFunc(img.names, func(name string) bool { return origin.InRepositories(name, m.only) })
		})
	}
	return m.each(ctx, list, lost)
}

// each is all for the listed images.
func (m move) each(ctx context.Context, list []*image, lost func(*image, error) error) error {
	list = slices.DeleteFunc(slices.Clone(list), func(img *image) bool { return img.config.Labels[refLabel(m.to)] != "" })
	if len(list) == 0 {
		return nil
	}
	return m.c.withLease(ctx, func(ctx context.Context) (errs error) {
		for _, img := range list {
			err := m.image(ctx, img)
			if errors.Is(err, errNoSource) || errors.Is(err, ErrNoRoom) {
				err = lost(img, err)
			}
			if _, gone := m.c.content().Info(ctx, img.config.Digest); err != nil && !errdefs.IsNotFound(gone) {
				errs = errors.Join(errs, fmt.Errorf("copy image %s from snapshotter %s to %s: %w", img.names[0], m.from, m.to, err))
			}
		}
		return errs
	})
}

func (m move) image(ctx context.Context, img *image) error {
	to, parent := m.c.snapshotter(m.to), ""
	for i, chain := range identity.ChainIDs(slices.Clone(img.diffIDs)) {
		name, key := chain.String(), tempKey()
		if _, err := to.Stat(ctx, name); errdefs.IsNotFound(err) {
			mounts, err := to.Prepare(ctx, key, parent) // removed with the lease, unless it is committed
			if err == nil {
				err = m.layer(ctx, img, i, name, mounts)
			}
			if err == nil {
				err = to.Commit(ctx, name, key)
			}
			if err != nil && !errdefs.IsAlreadyExists(err) {
				return err
			}
		} else if err != nil {
			return err
		}
		parent = name
	}
	return m.c.setRef(ctx, img.config.Digest, m.to, parent)
}

// tempPrefix begins the names of the leases and snapshots that last for one operation.
const tempPrefix = "muster-install-"

func tempKey() string { return tempPrefix + rand.Text() }

// layer fills the new snapshot at mounts with layer i, which is the snapshot name in the source.
func (m move) layer(ctx context.Context, img *image, i int, name string, mounts []mount.Mount) error {
	from := m.c.snapshotter(m.from)
	info, err := snapshots.Info{}, errNoSource
	if !m.blobs {
		info, err = from.Stat(ctx, name)
	}
	if err != nil && !errors.Is(err, errNoSource) && !errdefs.IsNotFound(err) && !isUnregistered(err) {
		return err
	}
	lazy := info.Labels[lazyLabel] != ""
	if err == nil && !lazy && isOverlay(m.from) && isOverlay(m.to) {
		view, err := from.View(ctx, tempKey(), name)
		if err != nil {
			return err
		}
		return linkLayer(view, mounts)
	}
	if i < len(img.layers) {
		if _, err := m.c.content().Info(ctx, img.layers[i].Digest); err == nil {
			l := img.layers[i]
			blob := &types.Descriptor{MediaType: l.MediaType, Digest: l.Digest.String(), Size: l.Size, Annotations: l.Annotations}
			got, err := diffapi.NewDiffClient(m.c.conn).Apply(ctx, &diffapi.ApplyRequest{Diff: blob, Mounts: mount.ToProto(mounts)})
			if id := got.GetApplied().GetDigest(); err == nil && id != img.diffIDs[i].String() {
				err = fmt.Errorf("layer %s has the diff ID %s, not %s", l.Digest, id, img.diffIDs[i])
			}
			if lazy && status.Code(err) == codes.Unknown { // a mount accepts more than containerd does
				return fmt.Errorf("%w: %s", errNoSource, status.Convert(err).Message())
			}
			return err
		}
	}
	if !lazy {
		return errNoSource
	}
	layer := &types.Descriptor{Digest: img.diffIDs[i].String(), Annotations: info.Labels}
	err = whileRoom(ctx, m.c.Room, func(ctx context.Context) error {
		_, err := m.agent.Apply(ctx, &diffapi.ApplyRequest{Diff: layer, Mounts: mount.ToProto(mounts)})
		return err
	})
	if status.Code(err) == codes.NotFound {
		return fmt.Errorf("%w: %s", errNoSource, status.Convert(err).Message())
	}
	return err
}

// isOverlay reports whether a snapshotter keeps each layer in a directory, in the format of the kernel's overlayfs.
func isOverlay(snapshotter string) bool { return snapshotter == "overlayfs" || snapshotter == muster }
