package origin

import (
	"context"
	"fmt"
	"io"
	"os"

	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/ztoc"
)

// A localFile is an image file on a file system.
type localFile struct {
	*userfile.File
	uid int
}

func openLocalFile(ctx context.Context, path string, user *userfile.User) (fileHandle, error) {
	f, err := userfile.Open(ctx, path, user)
	if err != nil {
		return nil, err
	}
	if user == nil {
		return localFile{f, os.Geteuid()}, nil
	}
	return localFile{f, int(user.UID)}, nil
}

func (f localFile) source() FileSource {
	inode := f.Inode()
	return FileSource{Version: f.Version(), Inode: &inode}
}

func (f localFile) identity() string { return fmt.Sprint(f.Identity(), " uid ", f.uid) }

func (f localFile) SetWitness(of func(ztoc.Range) userfile.Witness) {
	f.File.SetWitness(of(ztoc.Range{End: f.Version().Size}))
}

func (f localFile) Compare(ctx context.Context, _ int64) error { return f.File.Compare(ctx) }

func (f localFile) open(ctx context.Context, r ztoc.Range) (io.ReadCloser, error) {
	return io.NopCloser(io.NewSectionReader(readerAt{ctx, f}, r.Start, r.Len())), nil
}
