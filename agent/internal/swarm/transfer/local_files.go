package transfer

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/muster-hpc/muster/agent/internal/source/filecache"
	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// A path may lead to other files on each node. A command then reads its own, and a job that mounts it fails.

// CheckOwnFiles returns ErrFileChanged if the request is for each node's own files, and this node's are not the resolver's.
func (s *Session) CheckOwnFiles(ctx context.Context, img origin.Image) error {
	if s.Request().OwnFiles && s.hasOtherFiles(ctx, img) {
		s.markForeign()
		return otherFilesError(origin.ErrFileChanged)
	}
	return nil
}

// CheckMount returns ErrFileChanged if a mount of the resolver's files would stand for other files that this node has at their
// path. A node that has nothing there gets the resolver's, and so does one with its own copy of an image file.
func (s *Session) CheckMount(ctx context.Context, img origin.Image) error {
	q := s.Request()
	if q.OwnFiles {
		return s.CheckOwnFiles(ctx, img)
	}
	if s.Plan.Host(s.resolver()) == s.Plan.Me || !s.hasOtherFiles(ctx, img) {
		return nil
	}
	s.markForeign()
	if img.IsDirectory() {
		return &origin.Error{
			Image: q.Image, Message: fmt.Sprintf("node %s has other files there than node %s", s.node.Name, s.resolver()),
			Next: "put the directory on a shared file system, or use 'muster run' or 'muster mount' on each node",
			Err:  origin.ErrDigest, Cause: origin.ErrFileChanged,
		}
	}
	// On a shared file system, the file has been replaced since the job has resolved it, and the job keeps its version.
	isOwn := userfile.Locate(ctx, q.File(), &userfile.User{UID: q.UID, GID: q.GID}).LocalID != ""
	if !isOwn || len(s.Plan.Layers) == 0 {
		return nil
	}
	err := s.HoldFile(ctx) // opening compares the size, the modification time and the header
	if errors.Is(err, origin.ErrFileChanged) {
		return &origin.Error{
			Image: q.Image, Message: fmt.Sprintf("node %s has another file there than node %s", s.node.Name, s.resolver()),
			Next: "copy the file to all nodes with its modification time, as 'sbcast --preserve' does",
			Err:  origin.ErrDigest, Cause: origin.ErrFileChanged,
		}
	}
	return err
}

// checkCopy makes this node read a SIF or squashfs on the resolver's node, if its own file is another one.
func (s *Session) checkCopy(ctx context.Context, img origin.Image) {
	resolver := s.Plan.Host(s.resolver())
	if resolver >= 0 && resolver != s.Plan.Me && img.File != nil && img.File.Head != "" && s.hasOtherFiles(ctx, img) {
		s.markForeign()
		s.registry.original.Store(&s.Plan.Nodes[resolver])
	}
}

func (s *Session) hasOtherFiles(ctx context.Context, img origin.Image) bool {
	q := s.Request()
	return img.File != nil && img.File.Location.DiffersHere(ctx, img.Ref.File, &userfile.User{UID: q.UID, GID: q.GID})
}

// markForeign keeps this node from taking what it has received for its own files.
func (s *Session) markForeign() {
	for _, n := range s.Plan.Layers {
		filecache.Cache{Store: s.svc.Cache.Store}.MarkForeign(s.Blobs[n].Ref.Digest)
	}
}

var errMetadataLost = fmt.Errorf("%w, and the resolver's metadata is lost", origin.ErrFileChanged)

func otherFilesError(cause error) error {
	return &origin.Error{
		Message: "the node that has resolved the path may have other files there", Next: "set MUSTER_RUN_SHARE=false for it",
		Err: origin.ErrDigest, Cause: cause,
	}
}

// errResolverLeft is not temporary, so it ends the download.
var errResolverLeft = &origin.Error{Message: "the image's metadata was lost with the node that resolved it", Err: origin.ErrNotFound}

// regenerate calls Job.Regenerate. If that yields no blob and the user's command can open the image by itself, regenerate may return
// an error, so that the command does not wait for a resolver that may have left.
func (s *Session) regenerate(ctx context.Context, d ztoc.Digest) ([]byte, error) {
	q := s.Request()
	b, err := s.job.Regenerate(ctx, q, d)
	switch {
	case err != nil || b != nil || !q.OwnFiles || s.Plan.IsProfile(s.Plan.Number(d)):
		return b, err
	case q.File() == "" && s.Progress.Done():
		// Return no error, because the image is in use and the download of its layers must continue.
		return nil, nil
	case q.File() == "":
		return nil, errResolverLeft
	}
	if userfile.Locate(ctx, q.File(), &userfile.User{UID: q.UID, GID: q.GID}).LocalID != "" {
		s.markForeign()
	}
	return nil, otherFilesError(errMetadataLost)
}

// originalChunk is the size of one request of an originalReader.
const originalChunk = 1 << 20

// An originalReader reads a range of an image file on the resolver's node. A seed uses it in place of its own copy:
// no digest would tell if that had other bytes, and the job would get a mixture.
type originalReader struct {
	ctx      context.Context
	client   *peer.Client
	resolver peer.Host
	left     sampleRequest
	buffered []byte
}

func (r *originalReader) Read(p []byte) (int, error) {
	if len(r.buffered) == 0 {
		if err := r.fill(); err != nil {
			return 0, err
		}
	}
	n := copy(p, r.buffered)
	r.buffered = r.buffered[n:]
	return n, nil
}

func (r *originalReader) fill() error {
	q := r.left
	if q.Range.Empty() {
		return io.EOF
	}
	q.Range = ztoc.Range{Start: q.Range.Start, End: min(q.Range.End, q.Range.Start+originalChunk)}
	data, err := peer.Ask(r.ctx, r.client, r.resolver, sampleRPC, q)
	if err != nil {
		return err
	}
	if int64(len(data)) != q.Range.Len() {
		return &origin.Error{
			Message: "the file has changed on node " + r.resolver.Name, Next: "start again when it is no longer being written",
			Err: origin.ErrDigest, Cause: origin.ErrFileChanged,
		}
	}
	r.buffered, r.left.Range.Start = data, q.Range.End
	return nil
}
