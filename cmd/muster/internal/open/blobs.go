package open

import (
	"cmp"
	"context"
	"encoding/json"
	"io"
	"os"
	"path/filepath"
	"sync"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// maxManifest is the largest manifest that registries accept.
const maxManifest = 4 << 20

// localFirst is a repository that prefers the files of a directory, which are named by their SHA-256 in hex.
type localFirst struct {
	origin.Repository
	dir      string
	rejected *sync.Map // digests whose files are not used any more
}

// withBlobs makes a registry's repository prefer p.Blobs.
func (p Opener) withBlobs(repo origin.Repository) origin.Repository {
	if p.Blobs == "" || repo.Reference().IsLocal() {
		return repo
	}
	return localFirst{repo, p.Blobs, new(sync.Map)}
}

// Reject implements fetch.Rejecter.
func (l localFirst) Reject(d ztoc.Digest, r ztoc.Range, cause error) {
	l.rejected.Store(d, true)
	if remote, ok := l.Repository.(fetch.Rejecter); ok {
		remote.Reject(d, r, cause)
	}
}

func (l localFirst) open(digest string) (*os.File, error) {
	d, err := ztoc.ParseDigest(digest)
	if err != nil {
		return nil, err
	}
	if _, rejected := l.rejected.Load(d); rejected {
		return nil, ztoc.ErrMismatch
	}
	return os.Open(filepath.Join(l.dir, d.Hex()))
}

// Manifest implements origin.Repository.
func (l localFirst) Manifest(ctx context.Context, target string) (origin.Manifest, error) {
	f, err := l.open(target)
	if err != nil {
		return l.Repository.Manifest(ctx, target)
	}
	defer f.Close()
	body, _ := io.ReadAll(io.LimitReader(f, maxManifest))
	var head struct{ MediaType string }
	if string(ztoc.DigestOf(body)) != target || json.Unmarshal(body, &head) != nil {
		return l.Repository.Manifest(ctx, target)
	}
	return origin.Manifest{MediaType: head.MediaType, Digest: ztoc.Digest(target), Body: body}, nil
}

// Blob implements origin.Repository.
func (l localFirst) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	f, err := l.open(string(d))
	if err != nil {
		return l.Repository.Blob(ctx, d, r)
	}
	info, err := f.Stat()
	if err != nil || info.Size() < r.End { // some programs write these files in place
		_ = f.Close()
		return l.Repository.Blob(ctx, d, r)
	}
	r.End = cmp.Or(r.End, info.Size())
	return struct {
		io.Reader
		io.Closer
	}{io.NewSectionReader(f, r.Start, r.Len()), f}, nil
}
