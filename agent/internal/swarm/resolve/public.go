package resolve

import (
	"context"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/swarm/catalog"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/sitepolicy"
	"github.com/muster-hpc/muster/peer"
)

// During an outage, a node may start a digest that it has never seen if a peer has it as a public image. The repository may have become
// private since. So a hash of its name picks some nodes that learn of every refusal of an anonymous request, and are asked first.
var refusalRPC = peer.Question[refusalRequest, bool]{Name: "Refusal"}

const refusalKeepers = 3

type refusalRequest struct {
	Image  string `json:"image"`
	Record bool   `json:"record,omitempty"` // the registry has just refused the image
}

func (r *Resolver) handleRefusal(_ context.Context, _ string, q refusalRequest) (isRefused bool, _ error) {
	if _, err := origin.ParseReference(q.Image); err != nil {
		return false, err
	}
	if q.Record {
		r.Authz.RefuseAnonymous(q.Image)
	}
	return r.Authz.RefusedAnonymous(q.Image), nil
}

// askAboutRefusal reports whether one of the other nodes that keep a repository's refusals has one, or does not answer.
func (r *Resolver) askAboutRefusal(ctx context.Context, q refusalRequest) bool {
	n := r.Node
	ctx, cancel := n.WithGrace(ctx, n.Timeout/3)
	defer cancel()
	ref, _ := origin.ParseReference(q.Image) // validated with the request
	keepers := n.Others(n.Owners(ref.Name(), refusalKeepers, func(string) bool { return true }))
	return slices.Contains(cluster.FanOut(keepers, refusalKeepers, func(h peer.Host) bool {
		isRefused, err := cluster.Ask(ctx, n, h, refusalRPC, q)
		return isRefused || err != nil
	}), true)
}

// spreadRefusal takes the outcome of a survey, which may be nil.
func (r *Resolver) spreadRefusal(ctx context.Context, q Request, err error) {
	isRegistrys := err != nil && r.code(err) == control.CodeUnauthorized && !sitepolicy.IsRefusal(err) && !q.ref().IsLocal()
	if isRegistrys && q.Anonymous() {
		r.askAboutRefusal(ctx, refusalRequest{Image: q.Image, Record: true})
	}
}

// surveyPeersCopy is for a request that an outage has failed. If it names the digest of a public image that a peer has, surveyPeersCopy
// relaxes o's access check and surveys that image. Otherwise it returns cause.
func (r *Resolver) surveyPeersCopy(ctx context.Context, q Request, search *catalog.Search, o *image.Options, cause error) (*image.Surveyed, error) {
	wasRefused := r.Authz.RefusedSince(q.Image, q.UID, time.Time{}) || r.Authz.RefusedAnonymous(q.Image)
	if q.ref().Digest == "" || wasRefused {
		return nil, cause
	}
	img, ok := search.PublicImage(ctx, q.ref())
	if !ok || r.askAboutRefusal(ctx, refusalRequest{Image: q.Image}) {
		return nil, cause
	}
	image.Keep(o.Store, img, q.Platform)
	o.Access = image.AccessIfAvailable
	return image.Survey(ctx, *o)
}
