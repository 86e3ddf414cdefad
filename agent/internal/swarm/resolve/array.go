package resolve

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/stopwatch"
	"github.com/muster-hpc/muster/peer"
)

// All jobs of an array must get the same image, although they start on different nodes and perhaps hours apart. One
// node of the cluster, chosen by a hash of the array, therefore resolves the tag once for all of them. Images that
// need credentials are resolved by each job.
var arrayRPC = peer.Question[arrayRequest, string]{Name: "Array", Timeout: 30 * time.Second}

const arrayTTL = 7 * 24 * time.Hour

type arrayRequest struct {
	Array    string `json:"array"`
	Image    string `json:"image"`
	Platform string `json:"platform,omitempty"`
	UID      uint32 `json:"uid"` // so that no other user can pin the tag
}

// arrayImage returns the request's image, pinned to its array's digest if there is one.
func (r *Resolver) arrayImage(ctx context.Context, q Request, originWait *stopwatch.Stopwatch) (ref string) {
	usesCache := q.Pull == control.PullNever || r.startsWithoutRegistry(q)
	if q.Array == "" || !q.Anonymous() || usesCache {
		return q.Image
	}
	var err error
	n, ask := r.Node, arrayRequest{q.Array, q.Image, q.Platform, q.UID}
	// A controller may have no route to the registry.
	owner := n.Owners(q.Array+" "+q.Image, 1, func(name string) bool { return n.Seed(name) && !n.Scheduler(name) })
	if len(owner) == 0 && q.Delegation != "" { // head nodes are the only seeds
		owner = n.Owners(q.Array+" "+q.Image, 1, n.Seed)
	}
	if len(owner) == 0 || owner[0].Name == n.Name {
		originWait.Start()
		ref, err = r.handleArray(ctx, n.Name, ask)
		originWait.Stop()
	} else {
		ref, err = r.askArrayOwner(ctx, owner[0], ask, originWait)
	}
	if err == nil && !Pins(ref, q.Image) {
		err = fmt.Errorf("%w: unexpected image %.200q", peer.ErrProtocol, ref)
	}
	if err != nil {
		n.Log.Info("resolving the tag separately for an array job", "job", q.Job, "array", q.Array, "cause", err)
		return q.Image
	}
	return ref
}

// askArrayOwner runs originWait while an owner that answers pings has not answered q, because it is then waiting for the registry.
func (r *Resolver) askArrayOwner(ctx context.Context, owner peer.Host, q arrayRequest, originWait *stopwatch.Stopwatch) (string, error) {
	var watcher sync.WaitGroup
	defer watcher.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	watcher.Go(func() {
		if r.Node.Responds(ctx, owner, r.Node.Timeout) {
			originWait.Start()
			<-ctx.Done()
			originWait.Stop()
		}
	})
	return peer.Ask(ctx, r.Node.Client, owner, arrayRPC, q)
}

func (r *Resolver) handleArray(ctx context.Context, _ string, q arrayRequest) (string, error) {
	return r.arrays.Do(ctx, q, func() (string, time.Duration, error) {
		ref, err := origin.ParseReference(q.Image)
		if err = cmp.Or(r.Allowed(q.Image), err); err != nil {
			return "", 0, err
		}
		o, err := r.imageOptions(Request{Image: q.Image, Platform: q.Platform, UID: q.UID}, ref)
		if err != nil {
			return "", 0, err
		}
		o.Access = image.AccessRequired
		o.Repo, err = r.Repository(ref.String(), nil)
		if err != nil {
			return "", 0, err
		}
		img, err := image.Resolve(r.ctx, o)
		if err != nil {
			return "", 0, err
		}

		// Prefer the digest of the image index, through which attached artifacts are found.
		return ref.WithDigest(cmp.Or(img.IndexDigest, img.Digest)).String(), arrayTTL, nil
	})
}

// Direct resolves a reference for this node's platform, outside any job.
func (r *Resolver) Direct(ctx context.Context, ref string, secret map[string]string) (origin.Image, error) {
	repo, err := r.Repository(ref, secret)
	if err != nil {
		return origin.Image{}, err
	}
	return r.resolveServed(ctx, repo, "")
}
