// Package snapshottertest asks a snapshotter the way containerd does.
package snapshottertest

import (
	"context"
	"errors"
	"fmt"
	"net"

	diffapi "github.com/containerd/containerd/api/services/diff/v1"
	snapshotsapi "github.com/containerd/containerd/api/services/snapshots/v1"
	"github.com/containerd/containerd/api/types"
	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/containerd/v2/core/snapshots/proxy"
	"github.com/containerd/errdefs"
	"github.com/opencontainers/go-digest"
	"github.com/opencontainers/image-spec/identity"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

// Dial gives containerd's own client of the snapshotter that answers on a socket.
func Dial(socket string) (s snapshots.Snapshotter, closes func() error, err error) {
	conn, err := dial(socket)
	if err != nil {
		return nil, nil, err
	}
	release, err := holdListing()
	if err != nil {
		return nil, nil, errors.Join(err, conn.Close())
	}
	closes = func() error { return errors.Join(conn.Close(), release()) }
	return proxy.NewSnapshotter(snapshotsapi.NewSnapshotsClient(conn), "muster"), closes, nil
}

func dial(socket string) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///muster", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", socket)
		}))
}

// ExportLowest has the agent on a socket unpack an image's lowest layer into dir, as when containerd leaves the snapshotter.
func (i Image) ExportLowest(ctx context.Context, socket, dir string) error {
	conn, err := dial(socket)
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = diffapi.NewDiffClient(conn).Apply(ctx, &diffapi.ApplyRequest{
		Diff:   &types.Descriptor{Digest: i.DiffIDs[0], Annotations: map[string]string{"muster/image": i.Ref + "@" + i.Manifest}},
		Mounts: []*types.Mount{{Type: "bind", Source: dir}},
	})
	if status.Code(err) == codes.NotFound {
		return fmt.Errorf("%w: %w", errdefs.ErrNotFound, err)
	}
	return err
}

// An Image is one that a client pulls.
type Image struct {
	Ref      string
	Manifest string
	Config   string   // its digest
	DiffIDs  []string // bottom first
}

// Chain is the chain ID of a layer.
func (i Image) Chain(layer int) string {
	var ids []digest.Digest
	for _, d := range i.DiffIDs[:layer+1] {
		ids = append(ids, digest.Digest(d))
	}
	return identity.ChainID(ids).String()
}

// Prepare asks for a layer as containerd's unpacker does: errdefs.ErrAlreadyExists says that it can be had without.
func (i Image) Prepare(ctx context.Context, s snapshots.Snapshotter, layer int, parent string) error {
	_, err := s.Prepare(ctx, "ns/1/extract-1 "+i.Chain(layer), parent, snapshots.WithLabels(map[string]string{
		"containerd.io/snapshot.ref":                 i.Chain(layer),
		"containerd.io/snapshot/cri.image-ref":       i.Ref,
		"containerd.io/snapshot/cri.manifest-digest": i.Manifest,
	}))
	return err
}

// Pull asks for all layers, none of which should have to be unpacked, and finds each as containerd's metadata store does. It gives the name of the last.
func (i Image) Pull(ctx context.Context, s snapshots.Snapshotter) (parent string, err error) {
	for l := range i.DiffIDs {
		if err := i.Prepare(ctx, s, l, parent); !errdefs.IsAlreadyExists(err) {
			return "", fmt.Errorf("layer %d is to be unpacked: %w", l, err)
		}
		found := ""
		err := s.Walk(ctx, func(_ context.Context, i snapshots.Info) error { found = i.Name; return nil },
			fmt.Sprintf(`labels."containerd.io/snapshot.ref"==%s,parent==%q`, i.Chain(l), parent))
		if err != nil || found == "" {
			return "", fmt.Errorf("layer %d is not there: %w", l, err)
		}
		parent = found
	}
	return parent, nil
}
