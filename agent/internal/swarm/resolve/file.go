package resolve

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/source/dirimage"
	"github.com/muster-hpc/muster/agent/internal/source/filecache"
	"github.com/muster-hpc/muster/agent/internal/source/userfile"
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

// IsLargeFiles reports whether the image consists only of the large files of a cache directory; see origin.Reference.LargeFiles.
// It is called for every transferred piece, so it parses only names that have the right prefix.
func (q Request) IsLargeFiles() bool {
	if !strings.HasPrefix(q.Image, origin.Reference{}.LargeFiles().Archive) {
		return false
	}
	ref, _ := origin.ParseReference(q.Image)
	return ref.IsLargeFiles()
}

// Anonymous reports whether whatever this request can read is public. A file is always read as a particular user.
func (q Request) Anonymous() bool { return len(q.Secret) == 0 && q.File() == "" }

// user returns whose permissions apply to the request's files. It is nil for a request from RequestOf, whose zero UID must not be
// taken for root.
func (q Request) user() *userfile.User {
	if q.Job == "" {
		return nil
	}
	return &userfile.User{UID: q.UID, GID: q.GID}
}

// OpenFile opens the request's image file with the permissions of its user.
func (q Request) OpenFile(o origin.FileOptions) (*origin.File, error) {
	o.User = q.user()
	if o.User == nil {
		return nil, errors.New("the job's user is not known on this node yet")
	}
	ref, err := origin.ParseReference(q.Image)
	return origin.OpenFile(ref, o), err
}

// FileRevision returns a Revision that changes with the request's image file or directory. It is random if this node cannot
// read that; the resolver may, or else reports why not.
func (q Request) FileRevision(ctx context.Context) string {
	state, err := stateOf(ctx, q.File(), &userfile.User{UID: q.UID, GID: q.GID})
	if err != nil {
		return rand.Text()
	}
	return store.Key(state)
}

func stateOf(ctx context.Context, path string, user *userfile.User) (string, error) {
	file, err := userfile.Open(ctx, path, user)
	if err == nil {
		defer file.Close()
		return file.Identity(), nil
	}
	if !errors.Is(err, userfile.ErrDirectory) {
		return "", err
	}
	listing, err := list(ctx, path, user)
	if err != nil {
		return "", err
	}
	return string(listing.State()), nil
}

func list(ctx context.Context, path string, user *userfile.User) (*dirimage.Listing, error) {
	dir, err := userfile.OpenDir(ctx, path, user)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	listing, _, err := dirimage.List(ctx, dir)
	return listing, err
}

// CheckListing lists the request's directory again, and returns origin.ErrFileChanged if it is no longer img.
func (q Request) CheckListing(ctx context.Context, img origin.Image) error {
	if ref, _ := origin.ParseReference(q.Image); ref.Digest != "" { // the request is for that version
		return nil
	}
	if q.IsLargeFiles() { // skip the listing, because each file is checked when it is opened
		return nil
	}
	listing, err := list(ctx, q.File(), &userfile.User{UID: q.UID, GID: q.GID})
	if err != nil {
		return err
	}
	_, digest, err := listing.Encode()
	mayDiffer := listing.InMemory() || digest != img.Layers[0].Content.Listing.Digest
	if err == nil && mayDiffer {
		return &origin.Error{Image: q.Image, Message: "changed since the job has listed it", Err: origin.ErrDigest, Cause: origin.ErrFileChanged}
	}
	return err
}

// RememberFile records under which names an image file or a directory is cached, so that this node finds it after a change
// of metadata. It ignores other images.
func (r *Resolver) RememberFile(img origin.Image, uid uint32) {
	if img.Ref.File == "" || img.File == nil || len(img.Layers) == 0 || !img.Layers[0].Digest.IsIdentity() {
		return
	}
	cache := filecache.Cache{Store: r.Image.Store}
	if !img.IsDirectory() {
		layer := userfile.Layer{BlobRef: img.Layers[0].Ref(), Key: userfile.FileKey(img.File.Version, img.File.Head)}
		cache.Remember(img.Ref.File, int(uid), []userfile.Layer{layer})
		return
	}
	listing, err := img.Layers[0].Content.Listing.Decode()
	if err != nil { // a mount reports it
		return
	}
	layers := make([]userfile.Layer, len(img.Layers))
	for i, l := range img.Layers {
		layers[i] = listing.Describe(i)
		layers[i].Digest = l.Digest
	}
	cache.Remember(listing.Root, int(uid), layers)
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

// open opens the repository of ref, which is the request's image or a pinned form of it. onReread is as in filecache.Cache.
func (r *Resolver) open(ref string, q Request, onReread func()) (origin.Repository, error) {
	if q.File() != "" {
		history := filecache.Cache{Store: r.Image.Store, OnReread: onReread}
		return q.OpenFile(origin.FileOptions{Import: r.importLayer, Identify: !r.TrustsSelf, History: history})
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
