package open

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/userindex"
	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/ztoc"
)

// A localBlob is a blob, or a part of one, in a cache.
type localBlob struct {
	io.ReaderAt
	io.Closer
	present []ztoc.Range // sorted and disjoint
}

// storedBlob reads a blob of muster's cache.
type storedBlob struct{ blob *store.Blob }

func (s storedBlob) ReadAt(p []byte, off int64) (int, error) {
	if err := s.blob.ReadAt(p, off); err != nil {
		return 0, err
	}
	return len(p), nil
}

// localFirst is a repository that reads from the user's caches first, and fetches only the missing data from the registry. It does not
// verify cached blobs, because the caller verifies all blob data regardless of its source.
type localFirst struct {
	origin.Repository
	caches   func() []apptainer.Cache
	store    *store.Store                  // Opener.NodeCache; may be nil
	follower Follower                      // may be nil
	home     userindex.Dir                 // keeps manifests for the user's other nodes; may be empty
	rejected *sync.Map                     // the set of digests for which the caches are bypassed
	resolved *atomic.Pointer[origin.Image] // set by Resolve if there is a home

	fromCaches *atomic.Int64     // see Opener
	onDownload func(bytes int64) // likewise; may be nil
}

// PreferCached wraps repo so that blobs and manifests are read from the user's caches where possible. The wrapper cannot push.
// A local repository is returned unchanged.
func (p Opener) PreferCached(repo origin.Repository) origin.Repository {
	if repo.Reference().IsLocal() {
		return repo
	}
	l := localFirst{Repository: repo, caches: sync.OnceValue(p.caches), store: p.NodeCache, follower: p.Follower, rejected: new(sync.Map)}
	l.resolved = new(atomic.Pointer[origin.Image])
	l.fromCaches, l.onDownload = cmp.Or(p.fromCaches, new(atomic.Int64)), p.onDownload
	if p.Apptainer == "" && !p.Discard { // the wrapper has its records in Apptainer's cache
		l.home = userindex.Home()
	}
	return l
}

// caches returns the Apptainer caches that Open reads.
func (p Opener) caches() []apptainer.Cache {
	switch {
	case p.Discard:
		return nil
	case p.Apptainer != "":
		return []apptainer.Cache{p.Apptainer}
	}
	return apptainer.FindCaches()
}

// IsInApptainersCache reports whether Open would read all layers of an image from Apptainer's cache.
func (p Opener) IsInApptainersCache(img origin.Image) bool {
	caches := p.caches()
	return !slices.ContainsFunc(img.Layers, func(l origin.Descriptor) bool {
		return !slices.ContainsFunc(caches, func(c apptainer.Cache) bool { return c.HasBlob(l.Ref()) })
	})
}

// BypassCache makes all further reads of a blob go to the registry. The peer-to-peer download calls it when repairing a corrupt blob.
func (l localFirst) BypassCache(d ztoc.Digest) { l.rejected.Store(d, true) }

// Reject implements fetch.Rejecter.
func (l localFirst) Reject(d ztoc.Digest, r ztoc.Range, cause error) {
	l.BypassCache(d)
	if remote, ok := l.Repository.(fetch.Rejecter); ok {
		remote.Reject(d, r, cause)
	}
}

// open returns the cached parts of a blob. One Apptainer cache may contribute several parts.
func (l localFirst) open(ctx context.Context, d ztoc.Digest) (all []localBlob) {
	// Time spent on a slow home directory must not count toward the registry's timeout.
	resume := origin.SuspendTimeout(ctx)
	defer resume()
	_, rejected := l.rejected.Load(d)
	if _, err := ztoc.ParseDigest(string(d)); err != nil || rejected {
		return nil
	}
	if b, ok := l.openStored(d); ok {
		all = append(all, b)
	}
	for _, c := range l.caches() {
		for _, part := range c.OpenBlob(d) {
			all = append(all, localBlob{part.File, part.File, part.Present})
		}
	}
	return all
}

func (l localFirst) openStored(d ztoc.Digest) (_ localBlob, ok bool) {
	if l.store == nil {
		return localBlob{}, false
	}
	ref, ok := l.store.Find(d)
	if !ok {
		return localBlob{}, false
	}
	b, err := l.store.Blob(ref)
	if err != nil {
		return localBlob{}, false
	}
	whole := ztoc.Range{End: ref.Size}
	_, present := interval.Split([]ztoc.Range{whole}, b.Missing(whole))
	return localBlob{storedBlob{b}, b, present}, true
}

// Blob implements origin.Repository.
func (l localFirst) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	if l.follower != nil {
		l.follower.Await(ctx, d, r)
	}
	body := &mixedBody{local: l.open(ctx, d), left: r, fromCaches: l.fromCaches}
	body.fetch = func(part ztoc.Range) (io.ReadCloser, error) {
		if l.follower != nil {
			l.follower.Count(part.Len())
		}
		remote, err := l.Repository.Blob(ctx, d, part)
		if err == nil && l.onDownload != nil {
			l.onDownload(part.Len())
		}
		return remote, err
	}
	var present []ztoc.Range
	for _, b := range body.local {
		present = append(present, b.present...)
	}
	cached, missing := interval.Split([]ztoc.Range{r}, interval.Union(present))
	// Fetch the whole range in one request if nothing is cached. Do the same if parts are missing and the registry ignores range requests,
	// because it would send the whole blob for each missing part.
	if len(cached) == 0 || len(missing) > 0 && l.RangesIgnored() {
		_ = body.Close()
		return body.fetch(r)
	}
	return body, nil
}

// A Follower takes data from another job's download where it can.
type Follower interface {
	// Await is called before a range of a blob is read. It may wait for the other job to fetch it.
	Await(context.Context, ztoc.Digest, ztoc.Range)
	// Count is called before bytes that no cache has are requested.
	Count(bytes int64)
}

// A mixedBody reads a range of a blob, partly from caches and partly from the registry. Close may interrupt Read.
type mixedBody struct {
	local []localBlob
	fetch func(ztoc.Range) (io.ReadCloser, error)
	left  ztoc.Range
	// broken is set when a read from a cache fails, for example because the cache was cleaned. The rest then comes from the registry.
	broken     bool
	fromCaches *atomic.Int64

	mu     sync.Mutex
	closed bool
	remote io.ReadCloser // the registry's response for the uncached range being read, or nil
}

// Cached is a marker method. It tells package image that some of the data comes from a cache.
func (*mixedBody) Cached() {}

func (b *mixedBody) Read(p []byte) (int, error) {
	for !b.left.Empty() {
		n, err := b.readPart(p[:min(int64(len(p)), b.left.Len())])
		b.left.Start += int64(n)
		if n > 0 || err != nil || len(p) == 0 {
			return n, err
		}
	}
	return 0, io.EOF
}

// readPart reads from a single source, either a cache or the registry. It may return 0, nil when it switches to another source.
func (b *mixedBody) readPart(p []byte) (int, error) {
	if b.remote != nil {
		n, err := b.remote.Read(p)
		if errors.Is(err, io.EOF) {
			err = b.setRemote(nil)
		}
		return n, err
	}
	source, part := b.next()
	if source == nil {
		remote, err := b.fetch(part)
		if err != nil {
			return 0, err
		}
		return 0, b.setRemote(remote)
	}
	n, err := source.ReadAt(p[:min(int64(len(p)), part.Len())], part.Start)
	b.broken = err != nil
	b.fromCaches.Add(int64(n))
	return n, nil
}

// next returns the source of the next unread byte, and the range to read from that source. A nil source means the registry.
func (b *mixedBody) next() (io.ReaderAt, ztoc.Range) {
	gap := b.left
	for _, local := range b.local {
		cached, _ := interval.Split([]ztoc.Range{b.left}, local.present)
		if len(cached) == 0 || b.broken {
			continue
		}
		if cached[0].Start == b.left.Start {
			return local, cached[0]
		}
		gap.End = min(gap.End, cached[0].Start)
	}
	return nil, gap
}

// setRemote closes the current response body from the registry, if any, and replaces it with remote, which may be nil.
func (b *mixedBody) setRemote(remote io.ReadCloser) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.remote != nil {
		_ = b.remote.Close()
	}
	b.remote = remote
	if b.closed && remote != nil {
		return errors.Join(io.ErrClosedPipe, remote.Close())
	}
	return nil
}

func (b *mixedBody) Close() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.closed {
		return nil
	}
	b.closed = true
	for _, local := range b.local {
		_ = local.Close()
	}
	if b.remote != nil {
		return b.remote.Close()
	}
	return nil
}
