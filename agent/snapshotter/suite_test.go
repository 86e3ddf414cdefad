package snapshotter_test

import (
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"testing"

	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/containerd/v2/core/snapshots/testsuite"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/agent/snapshotter/snapshottertest"
)

// TestContainerdSuite has containerd's own tests of snapshotters ask the way containerd does: by gRPC on the agent's socket. The name that they are given
// tells them that directories of lower layers cannot be renamed, which is so with overlayfs.
func TestContainerdSuite(t *testing.T) {
	if testing.Short() {
		t.Skip("needs root")
	}
	testsuite.SnapshotterSuite(t, "overlayfs", func(ctx context.Context, root string) (snapshots.Snapshotter, func() error, error) {
		return serve(ctx, snapshotter.Options{Dir: root, Images: nothing{}, Log: slog.New(slog.DiscardHandler)})
	})
}

// serve has a snapshotter answer on a socket, and gives containerd's client of it.
func serve(ctx context.Context, o snapshotter.Options) (snapshots.Snapshotter, func() error, error) {
	s, err := snapshotter.New(ctx, o)
	if err != nil {
		return nil, nil, err
	}
	l, err := control.Listen(filepath.Join(filepath.Dir(o.Dir), "sock"))
	if err != nil {
		return nil, nil, err
	}
	c := control.New(nil, nil)
	s.Register(c.Also())
	go c.Serve(l)
	client, closes, err := snapshottertest.Dial(l.Addr().String())
	if err != nil {
		return nil, nil, err
	}
	end := func() error {
		err := closes()
		c.Stop()
		return errors.Join(err, s.Close())
	}
	return client, end, nil
}

// nothing has no images.
type nothing struct{}

var errNothing = errors.New("there are no images here")

func (nothing) Resolve(context.Context, string, string) (string, error) { return "", errNothing }
func (nothing) Stage(context.Context, string, bool) (snapshotter.Staged, error) {
	return snapshotter.Staged{}, errNothing
}
func (nothing) Mount(context.Context, snapshotter.Tree) (string, error) { return "", errNothing }
func (nothing) Layers(context.Context, string) ([]snapshotter.Layer, func(), error) {
	return nil, nil, errNothing
}
func (nothing) End(string) error { return errNothing }
func (nothing) Staged() []string { return nil }
