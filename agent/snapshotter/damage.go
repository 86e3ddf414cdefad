package snapshotter

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	snapshotsapi "github.com/containerd/containerd/api/services/snapshots/v1"
	"github.com/containerd/containerd/v2/core/snapshots/storage"
	"github.com/containerd/errdefs"
	"github.com/moby/sys/mountinfo"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// mountEscapes encodes a path as the kernel does in a mount's options.
var mountEscapes = strings.NewReplacer(" ", `\040`, "\t", `\011`, "\n", `\012`, ",", `\054`, `\`, `\134`)

// checkDatabase returns an error if a container runs on a snapshot that the database lacks, because that was deleted,
// emptied or replaced by an older copy. Any removal would then delete the container's writes and layers as orphans.
func (s *Snapshotter) checkDatabase(ctx context.Context) error {
	var known map[string]string
	err := s.db.WithTransaction(ctx, false, func(ctx context.Context) (err error) {
		known, err = storage.IDMap(ctx)
		return err
	})
	if err != nil && !errdefs.IsNotFound(err) {
		return err
	}
	dirs, err := os.ReadDir(filepath.Join(s.o.Dir, "snapshots"))
	if err != nil {
		return err
	}
	unknown := map[string]bool{} // as mount options
	for _, dir := range dirs {
		if known[dir.Name()] == "" {
			unknown["upperdir="+mountEscapes.Replace(s.dirOf(dir.Name()))] = true
		}
	}
	if len(unknown) == 0 {
		return nil
	}
	overlays, err := mountinfo.GetMounts(mountinfo.FSTypeFilter("overlay"))
	if err != nil {
		return err
	}
	for _, m := range overlays {
		for option := range strings.SplitSeq(m.VFSOptions, ",") {
			if unknown[option] {
				return fmt.Errorf("%s has lost the snapshots of running containers: stop them or reboot, then restart the agent", databaseName)
			}
		}
	}
	return nil
}

// RegisterUnavailable tells clients that try to create a snapshot why New has failed.
func RegisterUnavailable(on grpc.ServiceRegistrar, cause error) {
	snapshotsapi.RegisterSnapshotsServer(on, unavailable{cause: cause})
}

type unavailable struct {
	snapshotsapi.UnimplementedSnapshotsServer
	cause error
}

func (u unavailable) Prepare(context.Context, *snapshotsapi.PrepareSnapshotRequest) (*snapshotsapi.PrepareSnapshotResponse, error) {
	return nil, status.Error(codes.FailedPrecondition, u.cause.Error())
}
