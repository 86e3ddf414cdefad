package userfile

import (
	"context"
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
}

// A Layer is the current content of one or more files.
type Layer struct {
	ztoc.BlobRef             // with its identity digest
	Key          ztoc.Digest // describes it without what a change of metadata affects
	Public       bool        // users share it
	Content      io.ReaderAt
}
