package compat

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/containerd/containerd/v2/core/mount"
	"github.com/google/go-containerregistry/pkg/name"
	"github.com/google/go-containerregistry/pkg/v1/remote"

	"github.com/muster-hpc/muster/agent/snapshotter/snapshottertest"
)

// snapshotsCommand stands in for containerd in the samples' scripts, which run this program under the name "snapshots":
//
//	snapshots create IMAGE DIR    pulls IMAGE, creates a container's snapshot on it, and mounts that
//	snapshots mount DIR           mounts the container's snapshot again
func snapshotsCommand(ctx context.Context, args []string) error {
	const container = "ns/2/container"
	s, closeClient, err := snapshottertest.Dial(os.Getenv("MUSTER_AGENT_SOCKET"))
	if err != nil {
		return err
	}
	defer func() { _ = closeClient() }()
	var mounts []mount.Mount
	switch args[0] {
	case "create":
		top := must(describeImage(args[1]).Pull(ctx, s))
		mounts, err = s.Prepare(ctx, container, top)
	case "mount":
		mounts, err = s.Mounts(ctx, container)
	default:
		err = errors.New("unknown command")
	}
	if err != nil {
		return fmt.Errorf("snapshots %s: %w", args[0], err)
	}
	return mount.All(mounts, args[len(args)-1])
}

func describeImage(ref string) snapshottertest.Image {
	img := must(remote.Image(must(name.ParseReference(ref))))
	described := snapshottertest.Image{Ref: ref, Manifest: must(img.Digest()).String(), Config: must(img.ConfigName()).String()}
	for _, id := range must(img.ConfigFile()).RootFS.DiffIDs {
		described.DiffIDs = append(described.DiffIDs, id.String())
	}
	return described
}
