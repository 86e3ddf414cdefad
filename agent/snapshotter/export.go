package snapshotter

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	diffapi "github.com/containerd/containerd/api/services/diff/v1"
	"github.com/containerd/containerd/v2/core/mount"
	"github.com/containerd/containerd/v2/pkg/archive"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// An exporter unpacks lazy layers into the snapshots of other snapshotters, for a containerd that stops using this one.
// containerd cannot do that itself, because it never had their blobs.
type exporter struct {
	diffapi.UnimplementedDiffServer
	images Images
}

// Apply unpacks a layer. Its descriptor has the diff ID as the digest, and the labels of its snapshot as annotations.
// NotFound means that trying again will not help: the layer's bytes are not to be had, or cannot be unpacked.
func (e exporter) Apply(ctx context.Context, q *diffapi.ApplyRequest) (*diffapi.ApplyResponse, error) {
	err := e.apply(ctx, q.GetDiff().GetAnnotations()[labelImage], q.GetDiff().GetDigest(), mount.FromProto(q.Mounts))
	if errors.Is(err, ErrUnavailable) || isBadLayer(err) {
		return nil, status.Error(codes.NotFound, err.Error())
	}
	return &diffapi.ApplyResponse{Applied: q.Diff}, err
}

// isBadLayer reports whether unpacking has failed on a layer's content. A mount accepts more than containerd does, such as
// a hard link to a file of a lower layer.
func isBadLayer(err error) bool {
	if _, ok := errors.AsType[unpackError](err); !ok {
		return false
	}
	causes := []error{unix.EEXIST, unix.ENOTDIR, unix.EISDIR, unix.ELOOP, unix.ENAMETOOLONG}
	if _, ok := errors.AsType[*os.LinkError](err); ok { // otherwise a program or the snapshot may be missing
		causes = append(causes, unix.ENOENT)
	}
	return slices.ContainsFunc(causes, func(cause error) bool { return errors.Is(err, cause) })
}

func (e exporter) apply(ctx context.Context, image, diffID string, mounts []mount.Mount) error {
	layers, done, err := e.images.Layers(ctx, image)
	if err != nil {
		return err
	}
	defer done()
	i := slices.IndexFunc(layers, func(l Layer) bool { return l.DiffID == diffID })
	if i < 0 || len(mounts) == 0 {
		return fmt.Errorf("image %s has no layer %s, or there is nowhere to unpack it", image, diffID)
	}
	if mounts[0].Type == "bind" { // a directory that has the lower layers' files, if any
		return layers[i].apply(ctx, mounts[0].Source, true)
	}
	if lowers, upper, _ := split(mounts[0]); mounts[0].Type == "overlay" && upper != "" {
		return layers[i].apply(ctx, upper, false, archive.WithParents(lowers))
	}
	return mount.WithTempMount(ctx, mounts, func(dir string) error { return layers[i].apply(ctx, dir, true) })
}
