package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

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

// A Record is one name of an image in containerd.
type Record struct {
	Name string
	Content
}

// Content is what a record's target leads to. It is never modified.
type Content struct {
	Manifests []ztoc.Digest // the target, and its children if it is an image index
	Layers    []Layer
}

// BeginsWith reports whether the image's lowest layers have the given diff IDs.
func (c Content) BeginsWith(diffIDs []ztoc.Digest) bool {
	lowest := c.Layers[:min(len(c.Layers), len(diffIDs))]
	return slices.EqualFunc(lowest, diffIDs, func(l Layer, id ztoc.Digest) bool { return l.DiffID == id })
}

// Records lists the images in all namespaces, under the names by which they were pulled. The snapshotter does not know all of them,
// because containerd does not call it for a pull whose snapshots exist.
func (c *Client) Records(ctx context.Context) (list []Record, _ error) {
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
	known := c.contents
	c.mu.Unlock()
	store := contentproxy.NewContentStore(contentapi.NewContentClient(conn))
	byTarget := map[digest.Digest]Content{}
	for _, ns := range all.Namespaces {
		ctx := namespaces.WithNamespace(ctx, ns.Name)
		records, err := imagesapi.NewImagesClient(conn).List(ctx, &imagesapi.ListImagesRequest{})
		if err != nil {
			return nil, err
		}
		for _, r := range records.Images {
			if isAddedByCRI(r, records.Images) {
				continue
			}
			target := targetOf(r)
			if byTarget[target.Digest].Layers == nil {
				byTarget[target.Digest] = known[target.Digest]
			}
			if byTarget[target.Digest].Layers == nil {
				byTarget[target.Digest], err = contentOf(ctx, store, target)
			}
			if err != nil {
				return nil, fmt.Errorf("image %s: %w", r.Name, err)
			}
			list = append(list, Record{r.Name, byTarget[target.Digest]})
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.contents = byTarget
	return list, nil
}

// isAddedByCRI reports whether r is one of the names that the CRI gives an image beside that of its pull: its ID, and its digest in the
// repository of a tag.
func isAddedByCRI(r *imagesapi.Image, all []*imagesapi.Image) bool {
	others := slices.DeleteFunc(slices.Clone(all), func(other *imagesapi.Image) bool {
		return other == r || other.Target.GetDigest() != r.Target.GetDigest()
	})
	repository, _, hasDigest := strings.Cut(r.Name, "@")
	if !hasDigest || r.Labels["io.cri-containerd.image"] != "managed" {
		return isID(r) && len(others) > 0
	}
	id := r
	if i := slices.IndexFunc(others, isID); i >= 0 {
		id = others[i]
	}
	return slices.ContainsFunc(others, func(tag *imagesapi.Image) bool {
		return strings.HasPrefix(tag.Name, repository+":") && isWrittenForTag(r, tag, id)
	})
}

func isID(r *imagesapi.Image) bool { return strings.HasPrefix(r.Name, "sha256:") }

// isWrittenForTag reports whether a pull of the tag explains the times of a digest's record. Every pull writes the record of its own
// name. Older releases of the CRI then rewrite those of the ID, the tag and the digest, in that order.
func isWrittenForTag(digest, tag, id *imagesapi.Image) bool {
	created := func(r *imagesapi.Image) time.Time { return r.CreatedAt.AsTime() }
	updated := func(r *imagesapi.Image) time.Time { return r.UpdatedAt.AsTime() }
	isUnchanged := updated(digest).Equal(created(digest))
	isRewritten := updated(id).After(created(id)) && updated(tag).After(updated(id))
	isLatestPull := updated(tag).After(updated(digest)) || isRewritten
	return !created(digest).Before(created(tag)) && (isUnchanged || isLatestPull)
}

func targetOf(r *imagesapi.Image) ocispec.Descriptor {
	return ocispec.Descriptor{MediaType: r.Target.GetMediaType(), Digest: digest.Digest(r.Target.GetDigest()), Size: r.Target.GetSize()}
}

// contentOf returns no layers for an artifact, an image of another platform, and one that has just been removed.
func contentOf(ctx context.Context, store content.Provider, target ocispec.Descriptor) (c Content, _ error) {
	manifest, err := images.Manifest(ctx, store, target, platforms.Default())
	var diffIDs []digest.Digest
	if err == nil && images.IsConfigType(manifest.Config.MediaType) {
		diffIDs, err = images.RootFS(ctx, store, manifest.Config)
	}
	var children []ocispec.Descriptor
	if err == nil && images.IsIndexType(target.MediaType) {
		children, err = images.Children(ctx, store, target)
	}
	_, isMalformed := errors.AsType[*json.SyntaxError](err)
	_, isOtherDocument := errors.AsType[*json.UnmarshalTypeError](err)
	if errdefs.IsNotFound(err) || isMalformed || isOtherDocument {
		return c, nil
	}
	for _, d := range append(children, target) {
		c.Manifests = append(c.Manifests, ztoc.Digest(d.Digest))
	}
	for i := range min(len(diffIDs), len(manifest.Layers)) {
		c.Layers = append(c.Layers, Layer{ztoc.Digest(manifest.Layers[i].Digest), ztoc.Digest(diffIDs[i])})
	}
	return c, err
}
