package resolve

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/reuse"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/catalog"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/ztoc"
)

// earlierTimeout bounds the search for earlier versions, in timeouts of a short RPC. The job can do without them.
const earlierTimeout = 4

// An earlierSearch looks at the earlier versions of a job's image. Each is resolved with the user's credentials in the
// image's own repository, and its indexes are found under the same rules as the image's. A node of the job is enough to
// vouch for one, as for an index that it builds for the job.
type earlierSearch struct {
	r      *Resolver
	q      Request
	found  *image.Surveyed
	search *catalog.Search

	applies  bool  // every layer has an index
	layers   []int // see candidates
	versions func() reuse.Nodes
	nodes    reuse.Nodes // its result, set by use

	mu       sync.Mutex
	surveyed map[ztoc.Digest]*earlierVersion // nil if it is unusable
}

type earlierVersion struct {
	*image.Surveyed
	repo   origin.Repository
	search *catalog.Search
}

// searchEarlier begins to ask for versions if files may be reused, beside the other lookups. Call use next.
func (r *Resolver) searchEarlier(ctx context.Context, q Request, found *image.Surveyed, search *catalog.Search) *earlierSearch {
	e := &earlierSearch{r: r, q: q, found: found, search: search, surveyed: map[ztoc.Digest]*earlierVersion{}}
	e.applies = !found.Image.Ref.IsFile() && q.Layers == 0 && !slices.ContainsFunc(found.Tables, func(t []byte) bool { return t == nil })
	if e.applies && !found.Offline && !q.Pulled {
		e.layers = e.candidates()
	}
	e.versions = await.OnceValue(func() reuse.Nodes { return search.Versions(ctx, found.Image.Ref, len(e.layers) > 0) })
	if len(e.layers) > 0 {
		go panics.Log(func() { e.versions() })
	}
	return e
}

// use gives the image the startup profile of an earlier version if it has none, and returns which files the job can reuse.
// Failures are not errors.
func (e *earlierSearch) use(ctx context.Context) (d donation) {
	switch {
	case !e.applies:
		return donation{}
	case e.found.Offline || e.q.Pulled:
		return e.r.lastDonation(e.q, e.found.Image)
	case len(e.layers) == 0 && e.found.Profile != nil:
		return donation{}
	}
	e.nodes = e.versions()
	ctx, cancel := context.WithTimeout(ctx, earlierTimeout*e.r.Node.Timeout)
	defer cancel()
	if len(e.layers) > 0 {
		d = e.donation(ctx, e.layers)
	}
	if e.found.Profile == nil {
		e.found.Profile = e.profile(ctx)
	}
	return d
}

// candidates lists the positions of the layers that may be worth matching.
func (e *earlierSearch) candidates() (list []int) {
	if !e.q.MayReuse() || e.r.IndexTrust(e.q) == image.TrustBuilt { // the index is built from the whole layer
		return nil
	}
	for i, l := range e.found.Image.Layers {
		repeated := slices.ContainsFunc(list, func(k int) bool { return e.found.Image.Layers[k].Digest == l.Digest })
		cached := len(e.q.Hosts) == 1 && e.r.Image.Store.Present(l.Ref()) == l.Size
		if l.Size >= layerindex.MinDigested && l.Content.Format == 0 && !repeated && !cached {
			list = append(list, i)
		}
	}
	return list
}

// donation matches some layers with the earlier versions.
func (e *earlierSearch) donation(ctx context.Context, candidates []int) donation {
	img := e.found.Image
	seen := reuse.Blobs(img)
	versions := e.nodes.Choose(img.Digest, seen)
	if len(versions) == 0 {
		return donation{}
	}
	// Where a peer has the exact layer, donors help only nodes that have them.
	copies := e.nodes.VersionCopies(versions[0], seen)
	candidates = slices.DeleteFunc(candidates, func(i int) bool {
		l := img.Layers[i].Ref()
		held := len(e.nodes.Holders(l)) > 0 || e.search.Holds(l.Digest)
		return held && e.nodes.Copies(l) >= copies
	})
	if len(candidates) > 0 {
		e.found.UpdateDigests(ctx)
	}
	targets := e.sources(ctx, e.found, e.search, candidates)
	if len(targets) == 0 {
		return donation{}
	}

	d := donation{indexes: map[ztoc.Digest][]byte{}}
	var donors []reuse.Source
	for _, v := range cluster.FanOut(versions, len(versions), func(v reuse.Version) *earlierVersion { return e.survey(ctx, v.Digest) }) {
		if v == nil {
			continue
		}
		var others []int
		for i, l := range v.Image.Layers {
			if !slices.Contains(seen, l.Ref()) && l.Size >= layerindex.MinDigested && l.Content.Format == 0 {
				seen, others = append(seen, l.Ref()), append(others, i)
			}
		}
		v.search.Locate(ctx, v.Image, nil)
		for _, s := range e.sources(ctx, v.Surveyed, v.search, others) {
			if e.locate(ctx, v, &s) {
				donors, d.indexes[s.IndexDigest] = append(donors, s), s.Packed
			}
		}
		if d.token == nil {
			d.token = v.search.Token()
		}
	}
	d.plan = reuse.Make(targets, donors, false)
	if d.plan == nil {
		return donation{}
	}
	return d
}

// survey returns an earlier version with its indexes, or nil if the user may not have it.
func (e *earlierSearch) survey(ctx context.Context, manifest ztoc.Digest) *earlierVersion {
	e.mu.Lock()
	v, known := e.surveyed[manifest]
	e.mu.Unlock()
	if known {
		return v
	}
	ref := e.found.Image.Ref.WithDigest(manifest).String()
	v, err := e.r.surveyEarlier(ctx, e.q, ref)
	if err != nil {
		e.r.Node.Log.Info("not using an earlier version of an image", "job", e.q.Job, "image", ref, "cause", err)
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	e.surveyed[manifest] = v
	return v
}

func (r *Resolver) surveyEarlier(ctx context.Context, q Request, ref string) (*earlierVersion, error) {
	if err := r.Allowed(ref); err != nil {
		return nil, err
	}
	repo, err := r.Repository(ref, q.Secret)
	if err != nil {
		return nil, err
	}
	v, o := &earlierVersion{repo: repo, search: r.search(q)}, r.Image
	v.search.TrustJob()
	o.Repo = &cachingRepository{Repository: repo, r: r, search: v.search, registry: authz.RegistryOf(ref)}
	o.Platform, o.PeerIndexes, o.Compare = q.Platform, v.search.Indexes, true
	o.Trust = image.TrustBuilt // what this version's digest covers says nothing about the digest that the job has named
	if r.IndexTrust(q) == image.TrustAttached {
		o.Trust = image.TrustAttached
	}
	if !q.Privileged() && !r.Authz.ImageAllowed(ref, q.UID) {
		o.Access = image.AccessIfAvailable
	}
	if v.Surveyed, err = image.Survey(ctx, o); err != nil {
		return nil, err
	}
	if v.Offline {
		return nil, origin.ErrUnreachable
	}
	return v, nil
}

// sources returns those of an image's layers that have an index and file digests: cached ones, or else those of peers, or
// else computed from a cached layer.
func (e *earlierSearch) sources(ctx context.Context, of *image.Surveyed, search *catalog.Search, layers []int) (list []reuse.Source) {
	o := e.r.Image
	o.Trust = e.r.IndexTrust(e.q)
	indexes, scopes := layerindex.In(o.Store), o.DigestScopes(e.found.Image)
	var lacking []int
	var refs []ztoc.BlobRef
	for _, i := range layers {
		l := of.Image.Layers[i]
		if s, ok := reuse.NewSource(of.Tables[i], indexes.Digests(l.Digest, scopes...)); ok {
			list = append(list, s)
		} else {
			lacking, refs = append(lacking, i), append(refs, l.Ref())
		}
	}
	if len(lacking) == 0 {
		return list
	}
	fromPeers := search.Digests(ctx, of.Image, refs)
	for _, i := range lacking {
		l := of.Image.Layers[i]
		s, ok := reuse.NewSource(of.Tables[i], fromPeers[l.Digest])
		if !ok && of != e.found && e.r.indexCached(ctx, l) == nil {
			s, ok = reuse.NewSource(indexes.Get(l, layerindex.Trusted), indexes.Digests(l.Digest, layerindex.Trusted))
		}
		if ok {
			list = append(list, s)
		}
	}
	return list
}

// indexCached builds the index and the file digests of a layer that is complete here. It waits only briefly; the build
// goes on for later jobs.
func (r *Resolver) indexCached(ctx context.Context, l origin.Descriptor) error {
	st := r.Image.Store
	if st.Present(l.Ref()) < l.Size {
		return errors.New("the layer is not cached")
	}
	ctx, cancel := context.WithTimeout(ctx, r.Node.Timeout)
	defer cancel()
	failure, err := r.indexing.Do(ctx, l.Ref(), func() (failure error, ttl time.Duration, _ error) {
		const retryAfter = time.Hour // a layer without seek points would fail again
		if err := r.buildIndex(l); err != nil {
			return err, retryAfter, nil
		}
		return nil, 0, nil
	})
	return errors.Join(failure, err)
}

func (r *Resolver) buildIndex(l origin.Descriptor) error {
	st := r.Image.Store
	b := layerindex.Builder{Cache: st, SpanSize: r.Image.SpanSize, Tool: r.Image.Tool, Cores: 2, Log: r.Node.Log.Logger}
	z, err := b.Index(r.ctx, l, layerindex.Source{Open: func(ctx context.Context) (io.ReadCloser, error) {
		body, err := r.Catalog.Cache.Section(l.Ref(), ztoc.Range{End: l.Size})
		return await.Reader(ctx, body), err
	}})
	if err != nil || layerindex.In(st).Has(l.Digest, layerindex.Trusted) {
		return err
	}
	packed, err := ztoc.Pack(z)
	if err != nil {
		return err
	}
	return layerindex.In(st).Put(l, layerindex.Trusted, packed)
}

// locate fills in where a donor can be read without the registry, and reports whether the job may use it.
func (e *earlierSearch) locate(ctx context.Context, v *earlierVersion, s *reuse.Source) bool {
	layer := s.Blob()
	if !e.q.Privileged() && e.r.Authz.MayUseIndex(ctx, layer, authz.RegistryOf(e.q.Image), v.repo) != nil {
		return false
	}
	for _, n := range e.nodes.Holders(layer) {
		if n.InJob {
			s.Holders = append(s.Holders, n.Name)
		}
	}
	if len(s.Holders) > 0 || v.search.Holds(layer.Digest) {
		return true
	}
	s.Has = reuse.Snapshot(e.r.Image.Store, layer) // the job's other nodes probably have the same parts
	return s.Has != nil
}

// profile returns the startup profile of the newest earlier version that has one, translated to the image.
func (e *earlierSearch) profile(ctx context.Context) []byte {
	newest := e.nodes.Newest(e.found.Image.Digest)
	i := slices.IndexFunc(newest, func(v reuse.Version) bool { return v.Profiled })
	if i < 0 {
		return nil
	}
	v := e.survey(ctx, newest[i].Digest)
	if v == nil {
		return nil
	}
	p, err := lazyfs.DecodeProfile(v.search.Profile(ctx, v.Surveyed))
	if err != nil {
		return nil
	}
	p = reuse.TranslateProfile(p, unpack(v.Tables), unpack(e.found.Tables))
	if len(p.Ranges) == 0 {
		return nil
	}
	return p.Encode()
}

// unpack decodes packed indexes. A missing one is nil.
func unpack(packed [][]byte) (list []*ztoc.Ztoc) {
	for _, b := range packed {
		z, _ := ztoc.Unpack(b)
		list = append(list, z)
	}
	return list
}
