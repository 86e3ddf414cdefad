package resolve

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/policy"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// When no node of a job can reach registries, its resolver delegates to seeds outside the job:
//
//  1. It picks seeds that respond, by a hash of the repository, so that the next job finds the image in their caches.
//     Only the resolver chooses, so the job's nodes need not agree on who is alive.
//  2. It sends them the request with their names added to the nodes. They run it like any job that mounts nothing,
//     and are its only resolvers and seeds.
//  3. The spec lists them as a topology group of their own. Pieces therefore enter the job once and never return to a
//     seed, and every node can tell from the spec which nodes are outside the job.

const (
	maxOutside = 2 // seeds per job: one may fail
	maxProbed  = 4

	// outsideGroup, followed by Request.Delegation, is the topology group of the seeds outside a job.
	outsideGroup = "outside seeds "
)

// probeRPC asks a seed whether it can work for another node's job and, with an image, whether it can resolve that.
var probeRPC = peer.Question[probeRequest, probeResponse]{Name: "ProbeSeed", MaxAsk: 1 << 20, Timeout: registryTimeout}

type probeRequest struct {
	Planner  uint32            `json:"planner"`
	Image    string            `json:"image,omitempty"`
	Platform string            `json:"platform,omitempty"`
	Secret   map[string]string `json:"secret,omitempty"`
}

type probeResponse struct {
	Digest ztoc.Digest    `json:"digest,omitempty"`
	Error  *control.Error `json:"error,omitempty"`
}

func (r *Resolver) handleProbe(ctx context.Context, _ string, q probeRequest) (probeResponse, error) {
	if !r.Node.IsSeed() || q.Planner != planner.Version {
		return probeResponse{}, fmt.Errorf("%w: node %s is no seed for planner version %d", peer.ErrDenied, r.Node.Name, q.Planner)
	}
	if q.Image == "" {
		return probeResponse{}, nil
	}
	if !isRemote(q.Image) || r.Allowed(q.Image) != nil {
		return probeResponse{}, fmt.Errorf("%w: image %.200q", peer.ErrDenied, q.Image)
	}
	var img origin.Image
	repo, err := r.Repository(q.Image, q.Secret)
	if err == nil {
		img, err = repo.Resolve(ctx, q.Platform)
	}
	if err != nil {
		return probeResponse{Error: &control.Error{Text: origin.Explain(q.Image, err).Error(), Code: r.code(err)}}, nil
	}
	return probeResponse{Digest: img.Digest}, nil
}

// outcomeRPC asks a seed how it has resolved a Request.Delegation. The answer is nil if another seed did.
var outcomeRPC = peer.Question[string, *outcome]{Name: "SeedOutcome"}

// An outcome is what the job's user must be told, and the spec does not say.
type outcome struct {
	Offline  bool   `json:"offline,omitempty"`
	Fallback string `json:"fallback,omitempty"`
}

func (r *Resolver) handleOutcome(_ context.Context, _, delegation string) (*outcome, error) {
	found, _ := r.outcomes.Get(delegation)
	return found, nil
}

// A SeedCheck is one seed's attempt to resolve an image.
type SeedCheck struct {
	Seed   string
	Digest ztoc.Digest
	Err    error // a *control.Error if the seed has asked the registry
}

// CheckSeeds has the seeds that a job on this node would use resolve q's image, with q's platform and credentials.
// Nothing is cached. The result is empty if gossip knows no seed.
func (r *Resolver) CheckSeeds(ctx context.Context, q Request) []SeedCheck {
	return cluster.FanOut(r.knownSeeds(q), maxProbed, func(h peer.Host) SeedCheck {
		got, err := cluster.Ask(ctx, r.Node, h, probeRPC, probeRequest{planner.Version, q.Image, q.Platform, q.Secret})
		if err == nil && got.Error != nil {
			err = got.Error
		}
		return SeedCheck{h.Name, got.Digest, err}
	})
}

// isRemote reports whether an image is in a registry or on a web server.
func isRemote(image string) bool {
	ref, err := origin.ParseReference(image)
	return err == nil && !ref.IsLocal()
}

func (r *Resolver) lacksSeed(q Request) bool {
	return !slices.ContainsFunc(q.Hosts, func(h peer.Host) bool { return r.Node.Seed(h.Name) })
}

// knownSeeds lists the first seeds in the order of q's repository.
func (r *Resolver) knownSeeds(q Request) []peer.Host {
	ref, _ := origin.ParseReference(q.Image)
	return r.Node.Owners("seeds of "+ref.Name(), maxProbed, func(name string) bool {
		return r.Node.Seed(name) && !r.Node.Health.Is(name, cluster.Quarantined)
	})
}

// respondingSeeds picks the seeds for a job. While there are none it tries again, for as long as it is patient: an agent
// may be restarting, or this one may not have joined the cluster yet.
func (r *Resolver) respondingSeeds(ctx context.Context, q Request, patience time.Duration) ([]peer.Host, error) {
	for deadline := time.Now().Add(patience); ; {
		var seeds []peer.Host
		var cause error
		known := r.knownSeeds(q)
		for len(known) > 0 && len(seeds) < maxOutside {
			batch := known[:min(len(known), maxOutside-len(seeds))]
			known = known[len(batch):]
			for i, err := range cluster.FanOut(batch, maxOutside, func(h peer.Host) error { return r.probe(ctx, h) }) {
				if err == nil {
					seeds = append(seeds, batch[i])
				}
				cause = cmp.Or(cause, err)
			}
		}
		if len(seeds) > 0 {
			return seeds, nil
		}
		if time.Now().After(deadline) || await.Sleep(ctx, policy.SeedRetry) != nil {
			return nil, control.Errorf(control.CodeUnreachable, "no node of the job is in cluster.seeds, and %v; "+
				"try again, or ask the administrator to run 'muster doctor'",
				cmp.Or(cause, fmt.Errorf("node %s has found none through cluster.join", r.Node.Name)))
		}
	}
}

func (r *Resolver) probe(ctx context.Context, h peer.Host) error {
	ctx, cancel := context.WithTimeout(ctx, r.Node.Timeout)
	defer cancel()
	_, err := cluster.Ask(ctx, r.Node, h, probeRPC, probeRequest{Planner: planner.Version})
	switch {
	case err == nil:
		return nil
	case errors.Is(err, peer.ErrUnknown):
		err = errors.New("its agent is too old")
	}
	r.Node.Log.Warn("a seed is unavailable", "host", h.Name, "cause", err)
	return fmt.Errorf("the seed %s is unavailable: %w", h.Name, err)
}

// resolveOrDelegate is this node's work as a job's resolver.
func (x *Resolution) resolveOrDelegate(ctx context.Context, q Request) (result, error) {
	r := x.r
	if q.Pulled || !isRemote(q.Image) || !r.lacksSeed(q) {
		return r.resolve(ctx, q, x.OriginWait)
	}
	cached, patience := r.startsWithoutRegistry(q), r.Node.Timeouts().Seeds()
	if cached && q.Pull.PrefersCache() {
		return r.resolve(ctx, q, x.OriginWait)
	}
	if cached || q.CallerCanStart() || r.Node.Gossip() == nil {
		patience = 0
	}
	seeds, err := r.respondingSeeds(ctx, q, patience)
	if err == nil {
		var res result
		res, err = x.delegate(ctx, q, seeds)
		if err == nil || !cached || errors.As(err, new(finalError)) {
			return res, err
		}
	}
	res, local := r.resolve(ctx, q, x.OriginWait)             // the job's nodes may have the image
	if r.isOutage(local) && len(seeds) == 0 && patience > 0 { // a seed may have returned meanwhile
		if seeds, err := r.respondingSeeds(ctx, q, 0); err == nil {
			return x.delegate(ctx, q, seeds)
		}
	}
	// A command that can reach the registry downloads the layers itself. This agent would wait for a seed.
	spec, noSpec := planner.DecodeJobSpec(res.encoded)
	callerCanPull := q.Leased && noSpec == nil && !res.offline && spec.Manifest != r.usersTag(q).Version().Digest
	if r.isOutage(local) || callerCanPull {
		return res, err
	}
	return res, local
}

// delegate starts the request on all seeds, because each needs the credentials, and returns the first spec.
func (x *Resolution) delegate(ctx context.Context, q Request, seeds []peer.Host) (res result, err error) {
	q = q.delegated(rand.Text(), seeds)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type answer struct {
		result
		outcome *outcome
		err     error
	}
	answers := cluster.FanOut(seeds, maxOutside, func(h peer.Host) answer {
		res, err := x.ask(ctx, q, h.Name)
		if err != nil {
			return answer{err: err}
		}
		time.AfterFunc(x.r.Node.Timeout, cancel)                           // the others get the spec from the same resolver
		told, _ := cluster.Ask(ctx, x.r.Node, h, outcomeRPC, q.Delegation) // it only adds warnings
		return answer{res, told, nil}
	})
	told := new(outcome)
	for _, a := range answers {
		told = cmp.Or(a.outcome, told)
	}
	for i, a := range answers {
		switch {
		case a.err == nil:
			a.offline, a.fallback = told.Offline, told.Fallback
			return a.result, nil
		case errors.As(a.err, new(*control.Error)):
			err = a.err
		case err == nil:
			err = control.Errorf(control.CodeUnreachable, "the seed %s has failed: %v; try again", seeds[i].Name, a.err)
		}
	}
	return res, err
}

// delegated returns the request that seeds outside the job run for q.
func (q Request) delegated(id string, seeds []peer.Host) Request {
	q.Delegation, q.Hosts, q.FilesSuffice = id, slices.Concat(q.Hosts, seeds), q.MayReuse()
	q.Ready, q.NoMount, q.Announced, q.Leased = control.Complete, true, false, false
	return q
}

// CheckDelegation checks a peer's request for this node to work as a seed outside its job.
func (r *Resolver) CheckDelegation(q Request) error {
	if !r.Node.IsSeed() || !q.NoMount || q.Announced || !isRemote(q.Image) || len(outsideGroup+q.Delegation) > planner.MaxName {
		return fmt.Errorf("%w: node %s cannot be a seed for this request", peer.ErrDenied, r.Node.Name)
	}
	return nil
}

func delegatedID(job, delegation string) string { return job + "@" + delegation }

// delegationOf returns the Request.Delegation of a node that is outside its job.
func delegationOf(h planner.Host) (id string, outside bool) {
	id, outside = strings.CutPrefix(h.Group, outsideGroup)
	return id, outside && h.Seed
}

// JobOn returns the ID that a spec's job has on one of its nodes. It is the spec's Job unless the node is an outside seed.
func JobOn(spec *planner.JobSpec, node string) string {
	for _, h := range spec.Hosts {
		if id, outside := delegationOf(h); outside && h.Name == node {
			return delegatedID(spec.Job, id)
		}
	}
	return spec.Job
}

// IsOutside reports whether this node is a seed outside the plan's job.
func (p *Plan) IsOutside() bool { return p.Job != p.Spec.Job }

// OutsideSeeds returns the plan's seeds that are outside the job, and the request that they run for q.
func (p *Plan) OutsideSeeds(q Request) (seeds []peer.Host, theirs Request) {
	var delegation string
	q.Hosts = nil
	for i, h := range p.Spec.Hosts {
		if id, outside := delegationOf(h); outside {
			seeds, delegation = append(seeds, p.Nodes[i]), id
		} else {
			q.Hosts = append(q.Hosts, p.Nodes[i])
		}
	}
	return seeds, q.delegated(delegation, seeds)
}
