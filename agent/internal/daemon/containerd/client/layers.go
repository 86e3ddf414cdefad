package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"

	contentapi "github.com/containerd/containerd/api/services/content/v1"
	imagesapi "github.com/containerd/containerd/api/services/images/v1"
	namespacesapi "github.com/containerd/containerd/api/services/namespaces/v1"
	"github.com/containerd/containerd/v2/core/content"
	contentproxy "github.com/containerd/containerd/v2/core/content/proxy"
	"github.com/containerd/containerd/v2/core/images"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/errdefs"
	"github.com/containerd/platforms"
	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/muster-hpc/muster/ztoc"
)

// A Layer is a blob of an image, and the diff ID that the image's config gives it.
type Layer struct{ Digest, DiffID ztoc.Digest }

// Layers returns the layers of each image in any namespace, by the digest of its manifest or index. The snapshotter does not know all
// of these images, because containerd does not call it for a pull whose snapshots exist.
func (c *Client) Layers(ctx context.Context) (map[digest.Digest][]Layer, error) {
	conn, err := c.connect()
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	all, err := namespacesapi.NewNamespacesClient(conn).List(ctx, &namespacesapi.ListNamespacesRequest{})
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	known := c.layers
	c.mu.Unlock()
	store := contentproxy.NewContentStore(contentapi.NewContentClient(conn))
	byTarget := map[digest.Digest][]Layer{}
	for _, ns := range all.Namespaces {
		ctx := namespaces.WithNamespace(ctx, ns.Name)
		records, err := imagesapi.NewImagesClient(conn).List(ctx, &imagesapi.ListImagesRequest{})
		if err != nil {
			return nil, err
		}
		for _, r := range records.Images {
			target := targetOf(r)
			if byTarget[target.Digest] == nil {
				byTarget[target.Digest] = known[target.Digest]
			}
			if byTarget[target.Digest] == nil {
				byTarget[target.Digest], err = layersOf(ctx, store, target)
			}
			if err != nil {
				return nil, fmt.Errorf("image %s: %w", r.Name, err)
			}
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.layers = byTarget
	return byTarget, nil
}

func targetOf(r *imagesapi.Image) ocispec.Descriptor {
	return ocispec.Descriptor{MediaType: r.Target.GetMediaType(), Digest: digest.Digest(r.Target.GetDigest()), Size: r.Target.GetSize()}
}

// layersOf returns nil for an artifact, an image of another platform, and one that has just been removed.
func layersOf(ctx context.Context, store content.Provider, target ocispec.Descriptor) ([]Layer, error) {
	manifest, err := images.Manifest(ctx, store, target, platforms.Default())
	var diffIDs []digest.Digest
	if err == nil && images.IsConfigType(manifest.Config.MediaType) {
		diffIDs, err = images.RootFS(ctx, store, manifest.Config)
	}
	_, isMalformed := errors.AsType[*json.SyntaxError](err)
	_, isOtherDocument := errors.AsType[*json.UnmarshalTypeError](err)
	if errdefs.IsNotFound(err) || isMalformed || isOtherDocument {
		return nil, nil
	}
	var layers []Layer
	for i := range min(len(diffIDs), len(manifest.Layers)) {
		layers = append(layers, Layer{ztoc.Digest(manifest.Layers[i].Digest), ztoc.Digest(diffIDs[i])})
	}
	return layers, err
}
