package userfile

import (
	"context"
	"fmt"
	"io"

	"github.com/muster-hpc/muster/ztoc"
)

// A History knows what earlier jobs, other processes and other nodes have read of the layers that are made of files.
type History interface {
	// CompareLocal returns ErrChanged unless what this node has of a range of a layer equals current, which begins at
	// that range.
	CompareLocal(ctx context.Context, layer ztoc.BlobRef, r ztoc.Range, current io.ReaderAt) error
	// CompareRemote is the same for the job's other nodes, and for the file at an offset of a layer.
	CompareRemote(ctx context.Context, layer ztoc.Digest, off int64) error
	// Names returns a digest for each layer of a user's file or directory: its own, or that of a cached layer with the
	// same bytes.
	Names(ctx context.Context, path string, uid int, layers []Layer) []ztoc.Digest
	// Shared reports whether other nodes may read the files too, and exchange what they have read.
	Shared() bool
}

// A Layer is the current content of one or more files.
type Layer struct {
	ztoc.BlobRef             // with its identity digest
	Key          ztoc.Digest // describes it without what a change of metadata affects
	Inodes       ztoc.Digest // tells its files from others with the same Key, and covers their modification times
	Public       bool        // users share it
	Content      io.ReaderAt
}

// FileKey returns the Layer.Key of an image file, given the digest of its first bytes.
func FileKey(v Version, head ztoc.Digest) ztoc.Digest {
	return ztoc.DigestOf(fmt.Append(nil, v.Size, head))
}
