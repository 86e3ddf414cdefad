// Package resolve turns a staging Request into the Plan that all nodes of a job share.
//
//  1. A hash of the job picks a resolver and two backups among the job's nodes that can reach the registry.
//  2. The resolver looks up the manifest, layer indexes and startup profile, and signs a JobSpec.
//  3. The other nodes ask it for the spec, or take it from a peer that already has it (Resolution).
//  4. Every node computes the same Plan from the spec.
//
// The resolver is trusted for what a tag means. What a digest means is checked by every node.
package resolve

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/authz"
	"github.com/muster-hpc/muster/agent/internal/cluster"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
)

// Options configure a Resolver.
type Options struct {
	Node       *cluster.Node
	Authz      *authz.Authorizer
	Image      image.Options // the node's store and index settings
	Repository func(ref string, secret map[string]string) (origin.Repository, error)
	Allowed    func(ref string) error // the site's image policy
	Group      func(node string) string
	ExitCode   func(error) int
}

// A Resolver holds what a node remembers about images between jobs.
type Resolver struct {
	Options
	ctx       context.Context
	arrays    memo.Flight[arrayRequest, string]
	images    memo.Map[string, origin.Image] // by reference and platform
	unindexed memo.Map[string, bool]         // by name@digest: the registry had no index attached
}

// New registers the resolver's RPCs. Background work ends with ctx.
func New(ctx context.Context, o Options) *Resolver {
	r := &Resolver{Options: o, ctx: ctx}
	r.images.Size = maxImages
	peer.Handle(o.Node.Server, arrayRPC, r.handleArray)
	peer.Handle(o.Node.Server, profileRPC, r.handleProfile)
	return r
}

// Close waits for background work.
func (r *Resolver) Close() { r.arrays.Close() }

func (r *Resolver) candidates(q Request) []string {
	if seeds := slices.DeleteFunc(q.Names(), func(name string) bool { return !r.Node.Seed(name) }); len(seeds) > 0 {
		return seeds
	}
	return q.Names()
}

// CheckSigner checks that a spec, which any peer can offer, was made by one of the job's resolvers.
func (r *Resolver) CheckSigner(spec *planner.JobSpec, q Request) error {
	by, _ := r.Authz.SignerOf(spec)
	if !slices.Contains(r.resolvers(spec.Job, q), by) || r.Node.Health.Is(by, cluster.Quarantined) {
		return fmt.Errorf("%w: %q is not a resolver of job %s", peer.ErrNotHere, by, spec.Job)
	}
	return nil
}

// A result is an encoded spec and, on the resolver, its by-products.
type result struct {
	encoded   []byte
	generated Generated
	notLazy   string
	fileBytes int64
}

// resolve makes the spec on this node.
func (r *Resolver) resolve(ctx context.Context, q Request) (res result, err error) {
	ref := r.arrayImage(ctx, q)
	repo, err := r.open(ref, q)
	if err != nil {
		return res, err
	}
	registry, o := authz.RegistryOf(ref), r.imageOptions(q)
	accepted := ref != q.Image && r.Authz.ImagePublic(ref)
	o.Repo = cachingRepository{repo, r, registry, q.Lazy}
	o.Platform, o.Layers, o.RequireLazy, o.AskAlways = q.Platform, q.Layers, q.Lazy, !accepted
	found, err := image.Survey(ctx, o)
	if err == nil && !accepted {
		accepted, err = r.authorize(q, ref, found)
	}
	if err != nil {
		return res, err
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
	found.Profile, res.notLazy = r.collectProfiles(ctx, q, found), found.Whole
	if file, ok := repo.(*origin.File); ok {
		res.fileBytes = file.BytesRead()
	}

	spec := &planner.JobSpec{Planner: planner.Version, Job: q.ID(), Image: pinned(found.Image), Manifest: found.Image.Digest}
	if spec.Blobs, res.generated, err = Blobs(found); err != nil {
		return res, err
	}
	if repo.RangesIgnored() {
		spec.Params.Seeds = 1 // every seed would download each layer whole
	}
	for _, h := range q.Hosts {
		spec.Hosts = append(spec.Hosts, planner.Host{Name: h.Name, Addr: h.Addr, Seed: r.Node.Seed(h.Name), Group: r.Group(h.Name)})
	}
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

// authorize reports whether the registry accepted the user, now or, if it is down, earlier.
// A job may go on without that if usableOffline allows it.
func (r *Resolver) authorize(q Request, ref string, found *image.Surveyed) (accepted bool, err error) {
	if !found.Offline {
		r.Authz.AllowImage(pinned(found.Image), q.UID, q.Anonymous())
		if ref != q.Image {
			r.Authz.AllowImage(ref, q.UID, true)
		}
		return true, nil
	}
	if accepted = r.Authz.ImageAllowed(pinned(found.Image), q.UID); accepted || r.usableOffline(q, found.Image) {
		return accepted, nil
	}
	r.Node.Log.Audit("refused", "job", q.Job, "image", q.Image, "uid", q.UID, "cause", "the registry is unreachable")
	return false, fmt.Errorf("image %s: %w: cannot check whether uid %d has access", q.Image, origin.ErrUnreachable, q.UID)
}

// profileRPC asks for the startup profile with the key image.Surveyed.Start. Profiles reveal offsets, not content.
var profileRPC = peer.Question[string, []byte]{Name: "Profile", MaxAnswer: 2 << 20}

const (
	profilePeers   = 16 // enough, because the ranks of a job read nearly the same
	profileTimeout = 100 * time.Millisecond
)

func (r *Resolver) handleProfile(_ context.Context, _, key string) ([]byte, error) {
	if b := image.KeptProfile(r.Image.Store, key); b != nil {
		return b, nil
	}
	return nil, peer.ErrNotHere
}

// collectProfiles merges the local startup profile with those on some of the job's other nodes.
func (r *Resolver) collectProfiles(ctx context.Context, q Request, found *image.Surveyed) []byte {
	if found.Start == "" {
		return found.Profile
	}
	ctx, cancel := context.WithTimeout(ctx, profileTimeout)
	defer cancel()
	peers := r.Node.Others(q.Hosts)
	profiles := cluster.FanOut(peers[:min(len(peers), profilePeers)], profilePeers, func(h peer.Host) []byte {
		b, _ := peer.Ask(ctx, r.Node.Client, h, profileRPC, found.Start)
		return b
	})
	return image.MergeProfiles(append([][]byte{found.Profile}, profiles...))
}
