package agent

import (
	"context"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/daemon/jobmount"
	"github.com/muster-hpc/muster/agent/internal/daemon/mounts"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/lazyfs/mountd"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// Files beside a job's mount point.
const (
	ConfigName = mounts.ConfigName // the image's environment and command
	BundleName = mounts.BundleName // a prolog may add it, to make the directory an OCI bundle
)

// LetIn gives one user read access to path, which stays owned by root. It does nothing in an unprivileged process.
func LetIn(path string, uid uint32) error { return mounts.GrantAccess(path, uid) }

// RemoveMountDir removes a job's unused mount point and the directory around it.
func RemoveMountDir(dir string) { mounts.RemoveDir(dir) }

// IsMount reports whether a mount process's request is for BuildMount.
func IsMount(request []byte) bool { return mounts.IsRequest(request) }

// BuildMount is the mountd.Builder of staged mounts.
func BuildMount(ctx context.Context, r mountd.Request) (*mountd.Source, error) {
	return mounts.Build(ctx, r)
}

// Blobs lists what staging an image delivers to each node, with the content of the blobs that no registry has.
func Blobs(found *image.Surveyed) (blobs []planner.Blob, content map[ztoc.Digest][]byte, err error) {
	return resolve.Blobs(found)
}

// MountsOf returns the mount points that the agent with this socket and cache directory has recorded for a job. It needs
// no running agent, but the agent's permissions. Unreadable records are left out.
func MountsOf(socket, cache, job string) []string { return jobmount.MountsOf(socket, cache, job) }
