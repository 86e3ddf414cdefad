package resolve

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/filecache"
	"github.com/muster-hpc/muster/agent/internal/userfile"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// File returns the path of the image if it is a file, and otherwise "".
func (q Request) File() string {
	ref, _ := origin.ParseReference(q.Image)
	return ref.File
}

// Anonymous reports whether whatever this request can read is public. A file is always read as a particular user.
func (q Request) Anonymous() bool { return len(q.Secret) == 0 && q.File() == "" }

// OpenFile opens the request's image file with the permissions of its user.
func (q Request) OpenFile(o origin.FileOptions) (*origin.File, error) {
	if q.Job == "" { // from RequestOf, whose zero UID must not be taken for root
		return nil, errors.New("the job's user is not known on this node yet")
	}
	ref, err := origin.ParseReference(q.Image)
	o.User = &userfile.User{UID: q.UID, GID: q.GID}
	return origin.OpenFile(ref, o), err
}

// hasHoles reports whether an image is a directory with sparse files.
func hasHoles(img origin.Image) bool {
	if !img.IsDirectory() {
		return false
	}
	listing, err := img.Layers[0].Content.Listing.Decode()
	return err == nil && listing.HasHoles()
}

// resolvers lists the nodes that resolve a job's image. For a file they depend on its path instead of the job, so
// that the next job asks the node that already has its index.
func (r *Resolver) resolvers(job string, q Request) []string {
	if file := q.File(); file != "" {
		job = file
	}
	return planner.Resolver(job, r.candidates(q))
}

// open opens the repository of ref, which is the request's image or a pinned form of it.
func (r *Resolver) open(ref string, q Request) (origin.Repository, error) {
	if q.File() != "" {
		return q.OpenFile(origin.FileOptions{Import: r.importLayer, Identify: !r.HashFiles, History: filecache.Cache{Store: r.Image.Store}})
	}
	return r.Repository(ref, q.Secret)
}

func (r *Resolver) importLayer(ctx context.Context, key string, layer *io.SectionReader) (ztoc.Digest, error) {
	st := r.Image.Store
	if layer.Size() > st.Quota() {
		return "", fmt.Errorf("%d bytes exceed store.quota on node %s: %w", layer.Size(), r.Node.Name, store.ErrNoSpace)
	}
	return image.ImportLayer(ctx, st, key, layer)
}
