// Package client lists and removes the images of the containerd that uses the agent's snapshotter. The snapshotter's
// protocol has no way to take a layer back, and kubelet does not pull an image that containerd lists.
//
// It needs no address: containerd is the process that calls the snapshotter, and procfs shows where that listens.
package client

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	contentapi "github.com/containerd/containerd/api/services/content/v1"
	imagesapi "github.com/containerd/containerd/api/services/images/v1"
	namespacesapi "github.com/containerd/containerd/api/services/namespaces/v1"
	snapshotsapi "github.com/containerd/containerd/api/services/snapshots/v1"
	contentproxy "github.com/containerd/containerd/v2/core/content/proxy"
	"github.com/containerd/containerd/v2/core/images"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/platforms"
	"github.com/opencontainers/go-digest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/muster-hpc/muster/agent/snapshotter"
)

const (
	callTimeout = time.Minute
	// statTimeout ends the wait for a snapshot whose image is still being pulled.
	statTimeout = 2 * time.Second
	// refPrefix and a snapshotter's name are the label by which an image's config names its top snapshot.
	refPrefix = "containerd.io/gc.ref.snapshot."
)

// A Client finds containerd again for each call. The zero value is ready for Observe.
type Client struct {
	mu       sync.Mutex
	callers  []int32                   // process IDs, the latest first
	contents map[digest.Digest]Content // of the last Records, by target; never modified
}

// An Image is a root file system in one namespace, with all its names.
type Image struct {
	Namespace string
	Names     []string           // the bare image ID last
	Lazy      []snapshotter.Tree // of its lazy snapshots, from the top; containers mount the first
}

// LazyImages lists the images that have lazy snapshots. It leaves out those that cannot be examined now.
func (c *Client) LazyImages(ctx context.Context) (list []Image, _ error) {
	conn, err := c.connect()
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	all, err := namespacesapi.NewNamespacesClient(conn).List(ctx, &namespacesapi.ListNamespacesRequest{})
	if err != nil {
		return nil, err
	}
	for _, ns := range all.Namespaces {
		more, err := lazyImages(ctx, conn, ns.Name)
		if err != nil {
			return nil, err
		}
		list = append(list, more...)
	}
	return list, nil
}

func lazyImages(ctx context.Context, conn *grpc.ClientConn, namespace string) (list []Image, _ error) {
	ctx = namespaces.WithNamespace(ctx, namespace)
	records, err := imagesapi.NewImagesClient(conn).List(ctx, &imagesapi.ListImagesRequest{})
	if err != nil {
		return nil, err
	}
	store, names := contentproxy.NewContentStore(contentapi.NewContentClient(conn)), map[digest.Digest][]string{}
	for _, r := range records.Images {
		config, err := images.Config(ctx, store, targetOf(r), platforms.Default())
		if err == nil { // otherwise it is an artifact, or for another platform
			names[config.Digest] = append(names[config.Digest], r.Name)
		}
	}
	for config := range names {
		img := Image{Namespace: namespace, Names: names[config]}
		if i := slices.Index(img.Names, config.String()); i >= 0 {
			img.Names = append(slices.Delete(img.Names, i, i+1), config.String())
		}
		info, _ := store.Info(ctx, config) // it may have been removed meanwhile
		for label, top := range info.Labels {
			if name, ok := strings.CutPrefix(label, refPrefix); ok {
				img.Lazy = append(img.Lazy, lazyTrees(ctx, snapshotsapi.NewSnapshotsClient(conn), name, top)...)
			}
		}
		if img.Lazy != nil {
			list = append(list, img)
		}
	}
	return list, ctx.Err()
}

// lazyTrees follows a snapshot's parents in any snapshotter, because muster's may be registered under another name.
func lazyTrees(ctx context.Context, snapshots snapshotsapi.SnapshotsClient, name, key string) (trees []snapshotter.Tree) {
	for key != "" {
		call, cancel := context.WithTimeout(ctx, statTimeout)
		got, err := snapshots.Stat(call, &snapshotsapi.StatSnapshotRequest{Snapshotter: name, Key: key})
		cancel()
		if err != nil {
			return nil
		}
		labels := got.GetInfo().GetLabels()
		layers, err := strconv.Atoi(labels["muster/layers"])
		if err == nil {
			trees = append(trees, snapshotter.Tree{Image: labels["muster/image"], Layers: layers})
		}
		key = got.GetInfo().GetParent()
	}
	return trees
}

// Remove deletes an image's names, and has containerd collect the snapshots that no container uses.
func (c *Client) Remove(ctx context.Context, img Image) error {
	conn, err := c.connect()
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx = namespaces.WithNamespace(ctx, img.Namespace)
	for i, name := range img.Names {
		err := deleteImage(ctx, conn, name, i == len(img.Names)-1)
		if status.Code(err) == codes.DeadlineExceeded { // only the garbage collection may be late
			err = deleteImage(ctx, conn, name, false)
		}
		if err != nil && status.Code(err) != codes.NotFound {
			return err
		}
	}
	return nil
}

func deleteImage(ctx context.Context, conn *grpc.ClientConn, name string, collect bool) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	_, err := imagesapi.NewImagesClient(conn).Delete(ctx, &imagesapi.DeleteImageRequest{Name: name, Sync: collect})
	return err
}
