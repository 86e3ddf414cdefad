// Package resolve turns a staging Request into the Plan that all nodes of a job share.
//
//  1. A hash of the job picks a resolver and two backups among the job's nodes that can reach the registry.
//  2. The resolver looks up the manifest, layer indexes and startup profile, in the cluster before the registry, and
//     signs a JobSpec. Earlier versions of the image may contribute files and a profile (earlier.go, donors.go).
//  3. The other nodes ask for the spec along a tree (relay.go), or are offered it by a peer (Resolution).
//  4. Every node computes the same Plan from the spec.
//
// If none of the job's nodes can reach the registry, seeds outside it take step 2 and join the plan (outside.go).
//
// The resolver is trusted for what a tag means. What a digest means is checked by every node.
package resolve

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/catalog"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/internal/stopwatch"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// Options configure a Resolver.
type Options struct {
	Node       *cluster.Node
	Authz      *authz.Authorizer
	Catalog    *catalog.Catalog
	Image      image.Options // the node's store and index settings
	Repository func(ref string, secret map[string]string) (origin.Repository, error)
	Allowed    func(ref string) error                                        // the site's image policy
	Approve    func(ctx context.Context, img origin.Image, uid uint32) error // may be nil
	PolicyName func() string                                                 // may be nil; see agent.Options
	Group      func(node string) string
	ExitCode   func(error) int
	// TrustsSelf says that index.trust is self. An image file is then hashed first, so that every node can verify what peers send of it.
	TrustsSelf    bool
	TrustAttached bool // index.trust-attached
}

// A Resolver holds what a node remembers about images between jobs.
type Resolver struct {
	Options
	ctx       context.Context
	approvals approvals
	arrays    memo.Flight[arrayRequest, string]
	indexing  memo.Flight[ztoc.BlobRef, error] // see indexCached
	unindexed memo.Map[string, missingIndex]   // by name@digest
	outcomes  memo.Map[string, *outcome]       // by Request.Delegation
}

// New registers the resolver's RPCs. Background work ends with ctx.
func New(ctx context.Context, o Options) *Resolver {
	r := &Resolver{Options: o, ctx: ctx}
	peer.Handle(o.Node.Server, arrayRPC, r.handleArray)
	peer.Handle(o.Node.Server, probeRPC, r.handleProbe)
	peer.Handle(o.Node.Server, outcomeRPC, r.handleOutcome)
	peer.Handle(o.Node.Server, verdictRPC, r.handleVerdict)
	peer.Handle(o.Node.Server, decideRPC, r.handleDecide)
	peer.Handle(o.Node.Server, refusalRPC, r.handleRefusal)
	return r
}

// Close waits for background work.
func (r *Resolver) Close() {
	r.arrays.Close()
	r.indexing.Close()
	r.approvals.shared.Close()
	r.approvals.decided.Close()
}

func (r *Resolver) candidates(q Request) []string {
	if seeds := slices.DeleteFunc(q.Names(), func(name string) bool { return !r.Node.Seed(name) }); len(seeds) > 0 {
		return seeds
	}
	return q.Names()
}

// CheckSigner checks that a spec, which any peer can offer, was made by one of the job's resolvers, or by a seed
// if the job has none.
func (r *Resolver) CheckSigner(spec *planner.JobSpec, q Request) error {
	by, _ := r.Authz.SignerOf(spec)
	delegated := JobOn(spec, by) != spec.Job && r.Node.Seed(by) && r.lacksSeed(q)
	if !delegated && !slices.Contains(r.resolvers(spec.Job, q), by) || r.Node.Health.Is(by, cluster.Quarantined) {
		return fmt.Errorf("%w: %q is not a resolver of job %s", peer.ErrNotHere, by, spec.Job)
	}
	return nil
}

// A result is an encoded spec and, on the resolver, its by-products.
type result struct {
	encoded        []byte
	offered        bool
	generated      Generated
	notLazy        string
	fallback       string
	offline        bool
	originBytes    int64
	peerBytes      int64
	originRequests int64
	layerWait      time.Duration
	token          []byte
	confirmed      []ztoc.Digest
}

const rereadSentence = "it is read from its file system again, because its attributes have changed since it was cached; " +
	"do not chmod, link, touch or copy it in each job"

// resolve makes the spec on this node. It runs originWait while it queries the image's origin.
func (r *Resolver) resolve(ctx context.Context, q Request, originWait *stopwatch.Stopwatch) (res result, err error) {
	if q.Hosts, err = r.Node.LocateAll(ctx, q.Hosts); err != nil {
		r.Node.Log.Warn("cannot find the address of every node", "job", q.Job, "cause", err)
	}
	ref := r.arrayImage(ctx, q, originWait)
	var isReread bool
	repo, err := r.open(ref, q, func() { isReread = true })
	if err != nil {
		return res, err
	}
	file, isFile := repo.(*origin.File)
	if isFile {
		defer file.Close()
	}
	originWait.Start()
	err = r.checkRegistry(ctx, q, repo)
	originWait.Stop()
	if err != nil {
		return res, err
	}
	o, err := r.imageOptions(q, repo.Reference())
	if err != nil {
		return res, err
	}
	registry := authz.RegistryOf(ref)
	accepted := ref != q.Image && r.Authz.ImagePublic(ref) && r.Authz.ImageAllowed(ref, q.UID)
	if accepted {
		o.Access = image.AccessAssumed
	}
	search := r.search(q)
	search.Pause(originWait)
	caching := &cachingRepository{Repository: repo, r: r, search: search, registry: registry, request: q, hasFallback: q.CallerCanStart()}
	o.Repo, o.PeerIndexes = caching, search.Indexes
	o.OnResolved = func(img origin.Image) error {
		if err := r.checkLayers(ctx, q, repo, img); err != nil {
			return err
		}
		originWait.Stop()
		defer originWait.Start()
		return r.approve(ctx, q, img)
	}
	o.Layers, o.RequireLazy = q.Layers, q.Lazy
	firstLayerRequest := sync.OnceValue(time.Now)
	o.OnFetch = func(e fetch.Event) {
		firstLayerRequest()
		caching.count(e)
	}
	originWait.Start()
	found, err := image.Survey(ctx, o)
	if origin.Unavailable(err) && o.Access == image.AccessRequired {
		found, err = r.surveyPeersCopy(ctx, q, search, &o, err)
	}
	originWait.Stop()
	surveyed := time.Now()
	r.spreadRefusal(ctx, q, err)
	res.layerWait = max(0, surveyed.Sub(firstLayerRequest())) // the difference is negative if no layer was requested
	if err != nil {
		return res, err
	}
	if !accepted && !q.Pulled {
		accepted = r.authorize(q, ref, found)
	}
	for i, l := range found.Image.Lowest(len(found.Tables)).Layers {
		if found.Tables[i] == nil || q.Privileged() {
			continue
		}
		if err := r.Authz.MayUseIndex(ctx, l.Ref(), registry, repo); err != nil {
			r.Node.Log.Info("not using a cached layer index", "image", q.Image, "layer", l.Digest, "cause", err)
			found.Tables[i] = nil
		}
	}
	earlier := r.searchEarlier(ctx, q, found, search)
	located := panics.NewGroup()
	if !found.Offline {
		located.Go(func() error { search.Locate(ctx, found.Image, nil); return nil })
	}
	found.Profile = search.Profile(ctx, found)
	if err := located.Wait(); err != nil {
		return res, err
	}
	res.notLazy, res.token, res.confirmed = found.Whole, search.Token(), search.Confirmed()
	res.offline = found.Offline && o.Access == image.AccessIfAvailable // otherwise the user has asked for the cached version
	// A pull needs all layers anyway, and nobody waits for cached ones.
	if !q.ForCopy && found.Fallback != "" && len(r.missingLayers(found.Image)) > 0 {
		res.fallback = found.Fallback
	}
	if isReread && !found.Image.IsDirectory() {
		res.fallback = rereadSentence
	}
	if q.Delegation != "" {
		r.outcomes.Put(q.Delegation, &outcome{res.offline, res.fallback}, registryTimeout)
	}
	donation := earlier.use(ctx)
	if found.Profile == nil {
		found.Profile = found.Hints
	}
	if donation.token != nil { // it also covers the layers that both versions have
		res.token = donation.token
	}
	res.originBytes, res.peerBytes = caching.originBytes.Load(), caching.peerBytes.Load()
	res.originRequests = caching.originRequests.Load()
	if isFile {
		res.originBytes = file.BytesRead()
	}

	spec := &planner.JobSpec{Job: q.specJob(), Image: pinned(found.Image), Manifest: found.Image.Digest}
	if spec.Blobs, res.generated, err = Blobs(found); err != nil {
		return res, err
	}
	donation.addTo(spec, res.generated, found)
	if hasHoles(found.Image) {
		spec.Planner |= sparseFlag
	}
	spec.Planner = plannerVersion(spec)
	if repo.RangesIgnored() {
		spec.Params.Seeds = 1 // every seed would download each layer whole
	}
	spec.Hosts = r.hosts(q, search.IsSlow)
	if accepted {
		if err := authz.Sign(r.Node.Client, spec, q.Anonymous()); err != nil {
			r.Node.Log.Warn("cannot sign the job's access token", "job", q.Job, "cause", err)
		}
	}
	if err = spec.Validate(); err == nil {
		res.encoded, err = spec.Encode()
	}
	return res, err
}

func pinned(img origin.Image) string { return img.Ref.WithDigest(img.Digest).String() }

// authorize reports whether the registry has granted the user access to the image. If the registry has not answered, authorize uses a
// cached authorization result. Returning false only denies the job a signed access token. The job still runs, because isAllowed has
// already allowed the user to run the cached image.
func (r *Resolver) authorize(q Request, ref string, found *image.Surveyed) (accepted bool) {
	if found.Offline {
		return r.Authz.ImageAllowed(pinned(found.Image), q.UID)
	}
	r.Authz.AllowImage(pinned(found.Image), q.UID, q.Anonymous())
	if untagged := found.Image; untagged.Ref.Tag != "" && !untagged.Ref.IsLocal() { // so that its digest needs no registry
		untagged.Ref.Tag = ""
		r.Authz.AllowImage(pinned(untagged), q.UID, q.Anonymous())
	}
	if ref != q.Image {
		r.Authz.AllowImage(ref, q.UID, true)
	}
	return true
}

// Promote caches the indexes that had a quorum for all later jobs, so that they outlive their first holders. The plan's
// layers must have been verified.
func (r *Resolver) Promote(p *Plan) {
	for _, b := range p.Spec.Blobs {
		if slices.Contains(p.confirmed, b.Ztoc) {
			layerindex.In(r.Image.Store).Promote(b.Digest, layerindex.Content(b.Ztoc), layerindex.Trusted)
		}
	}
}

// hosts describes a job's nodes to the planner.
func (r *Resolver) hosts(q Request, isSlow func(node string) bool) []planner.Host {
	hosts, slow := make([]planner.Host, len(q.Hosts)), 0
	allSeed := !isRemote(q.Image) && r.lacksSeed(q) // a file needs no route to a registry
	for i, h := range q.Hosts {
		hosts[i] = planner.Host{Name: h.Name, Addr: h.Addr, Seed: allSeed || r.Node.Seed(h.Name), Group: r.Group(h.Name)}
		if q.Delegation != "" && hosts[i].Seed {
			hosts[i].Group = outsideGroup + q.Delegation
		} else if slow < len(hosts)/2 && isSlow(h.Name) { // more leaves would overload the rest
			hosts[i].Slow = true
			slow++
		}
	}
	return hosts
}

// Authorize gets an access token for this node, with the help of one outside the job if necessary. It returns nil if
// that fails.
func (r *Resolver) Authorize(ctx context.Context, q Request, img origin.Image, outside peer.Host) []byte {
	return r.search(q).Authorize(ctx, img, []peer.Host{outside})
}

// FileDigests returns the encoded file digests that the nodes of a job, or a quorum of others, have computed of some layers.
func (r *Resolver) FileDigests(ctx context.Context, q Request, img origin.Image, layers []ztoc.BlobRef) map[ztoc.Digest][]byte {
	search := r.search(q)
	search.TrustJob()
	return search.Digests(ctx, img, layers)
}

func (r *Resolver) search(q Request) *catalog.Search {
	j := catalog.Job{Hosts: q.Hosts, Platform: q.Platform, Secret: q.Secret, User: q.user()}
	for _, name := range r.resolvers(q.specJob(), q) {
		j.Resolvers = append(j.Resolvers, q.host(name))
	}
	return r.Catalog.Search(j)
}
