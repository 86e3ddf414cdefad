package image

import (
	"context"
	"io"
	"os"

	"github.com/muster-hpc/muster/lazyfs/tree"
)

// checkOriginals applies to a mount of a cache directory's large files. It makes opening a file fail if the original has changed. A
// file that is already open stays readable if the original is only replaced or removed.
func (im *Image) checkOriginals(ctx context.Context) error {
	if !im.Resolved.Ref.IsLargeFiles() || !im.Resolved.IsDirectory() || im.o.Squashfs {
		return nil
	}
	uid, gid := uint32(os.Geteuid()), uint32(os.Getegid())
	if p := im.o.Presentation; uid == 0 && p.User { // the agent is mounting for a job, so use the permissions of the job's user
		uid, gid = p.UID, p.GID
	}
	originals, err := im.Resolved.Layers[0].Content.Listing.OpenOriginals(ctx, uid, gid)
	if err != nil {
		return err
	}
	im.originals = originals
	names := map[tree.Row]string{}
	for name := range originals.Names() {
		row, err := im.config.Table.Resolve(name, false)
		if err == nil {
			names[row] = name
		}
	}
	im.config.CheckOpen = func(ctx context.Context, row tree.Row, content io.ReaderAt) error {
		return originals.Check(ctx, names[row], content)
	}
	im.config.ReadOriginal = func(ctx context.Context, row tree.Row, off, n int64) ([]byte, error) {
		return originals.Read(ctx, names[row], off, n)
	}
	return nil
}
