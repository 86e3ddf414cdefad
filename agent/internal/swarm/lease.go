package swarm

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// leasePrefix separates the revisions of leases from those of other requests.
const leasePrefix = "lease "

// Lease stages an image for a process that opens it by itself. The job ends with the call, so a client that is killed
// leaves nothing behind.
func (sw *Swarm) Lease(ctx context.Context, c control.Caller, q control.StageRequest, send func(control.LeaseEvent) error) error {
	q.UID, q.Here, q.NoMount, q.Announce, q.Ready = -1, true, true, false, control.Mounted
	q.Revision = leasePrefix + q.Revision // never the job of a hook, whose mount must outlast the lease
	request, err := sw.RequestOf(ctx, c, q)
	if err != nil {
		sw.Log.Audit("refused", "image", q.Image, "caller", c.String(), "cause", err.Error())
		return err
	}
	request.Leased, request.OwnFiles, request.Condition, request.Wanted = true, true, q.Condition, q.Wanted
	request.OwnCopy, request.ForCopy, request.IdleNodes = q.OwnCopy, q.ForCopy, idleNodesOf(q)
	request.OwnCopyIsShared, request.Setup = q.OwnCopyIsShared, min(max(q.Setup, 0), progress.MaxWaited)
	request.Resumed = q.Waited < 0 && len(q.Hosts) == 0 && sw.Resolver.HasStarted(request)
	if q.Condition.CachedOnly {
		return sw.leaseCached(ctx, c, request, send)
	}
	return sw.lease(ctx, c, request, send)
}

func idleNodesOf(q control.StageRequest) int { return min(max(q.IdleNodes, 0), planner.MaxHosts) }

// leaseCached leases an image only if this node has cached it. A user without access to the image must not be told whether the image is
// cached, so leaseCached sends no progress, and reports every failure as a declined lease.
func (sw *Swarm) leaseCached(ctx context.Context, c control.Caller, request resolve.Request, send func(control.LeaseEvent) error) error {
	// Decline unless this node is a seed (a node with registry access). Other nodes forward the request to a seed, which would ignore
	// CachedOnly and might download the image.
	if sw.Node.Seed(sw.Node.Name) && sw.Resolver.IsCached(request) {
		err := sw.lease(ctx, c, request, func(e control.LeaseEvent) error {
			if e.Image == nil && !e.Revoked {
				return nil
			}
			return send(e)
		})
		sw.Log.Debug("the lease of a cached image has ended", "image", request.Image, "cause", err)
	}
	return control.Decline("")
}

func (sw *Swarm) lease(ctx context.Context, c control.Caller, request resolve.Request, send func(control.LeaseEvent) error) error {
	sw.Log.Audit("stage-asked", "job", request.Job, "image", request.Image, "uid", request.UID, "caller", c.String(), "hosts", len(request.Hosts))
	j, err := sw.Begin(request)
	if err != nil {
		return err
	}
	err = serveLease(ctx, j, request, send)
	if sw.ctx.Err() != nil {
		return control.Errorf(control.CodeNoAgent, "%v", errStopped)
	}
	j.wasLeft.Store(ctx.Err() != nil)
	err = errors.Join(err, sw.End(j))
	// A peer normally ends the job when its own lease ends, but a peer that runs no task never has a lease. Tell those peers to end the job
	// now. Otherwise, agents up to release 0.2.0 would keep the job for an hour.
	if len(request.Hosts) <= cluster.TreeAbove {
		unowned := unstageRequest{Job: j.ID, UID: int64(request.UID), Unclaimed: true}
		sw.Go(func() { sw.unstageAt(sw.ctx, sw.Node.Others(request.Hosts), unowned, sw.o.Ask) })
	}
	return err
}

// serveLease reports the job's progress and then its image. It returns when ctx or the job ends.
func serveLease(ctx context.Context, j *Job, q resolve.Request, send func(control.LeaseEvent) error) error {
	began := time.Now()
	endWait := j.BeginWait(q)
	download := stallWatch{window: j.swarm.o.Ask}
	state, err := reportProgress(ctx, j, send, func(s control.HostState) bool {
		if s.Done() || !ownCopyIsSooner(q, j.Plan()) {
			return s.Done()
		}
		return !q.OwnCopyIsShared || time.Since(began) > maxWaitBesideCopy || download.observe(j.Session.Present(), s.Total)
	})
	if err != nil {
		return err
	}
	if state.Phase == control.PhaseFailed {
		return &control.Error{Text: state.Error, Code: state.Code}
	}
	if !state.Done() {
		endWait()
		return serveOwnCopy(ctx, j, q, send)
	}
	if q.ForCopy && q.Waited >= 0 { // the caller holds the lease until its file is written
		staged := time.Now()
		defer func() { j.AddMountWait(time.Since(staged)) }()
	}
	leased, err := leasedImage(ctx, j, began)
	if err != nil {
		return err
	}
	if err := send(control.LeaseEvent{Job: j.ID, Image: leased}); err != nil {
		return err
	}
	// A job that is ready fails only in confirmIndexes.
	state, err = j.Until(ctx, func(s control.HostState) bool { return s.Phase == control.PhaseFailed })
	if err != nil {
		return err
	}
	return errors.Join(send(control.LeaseEvent{Job: j.ID, Revoked: true}), &control.Error{Text: state.Error, Code: state.Code})
}

// ownCopyIsSooner reports whether the caller has the image of a plan that needs whole layers before it can start. p may be nil.
func ownCopyIsSooner(q resolve.Request, p *resolve.Plan) bool {
	return p != nil && p.Spec.Manifest == q.OwnCopy && p.LargestUnindexed() >= 0 && !q.ForCopy
}

// A stallWatch notices that a download has become too slow to wait for.
type stallWatch struct {
	window  time.Duration
	since   time.Time
	present int64 // at that time
	stalled bool
}

// maxWaitBesideCopy is how long a download may take, or be expected to take, while the user has the image.
const maxWaitBesideCopy = 2 * time.Minute

// observe reports whether an unfinished download has been too slow for a whole window.
func (w *stallWatch) observe(present, total int64) (stalled bool) {
	took := time.Since(w.since)
	if took >= w.window && !w.stalled {
		needed := max(planner.KeepUpRate, float64(total-present)/maxWaitBesideCopy.Seconds())
		isSlow := float64(present-w.present) < needed*took.Seconds()
		w.stalled = !w.since.IsZero() && isSlow && present < total
		w.since, w.present = time.Now(), present
	}
	return w.stalled
}

// serveOwnCopy lets the caller start while the job downloads the image for the cluster. The resolver has applied the site's policy.
// The caller reads nothing from the job, so the job's failure does not concern it.
func serveOwnCopy(ctx context.Context, j *Job, q resolve.Request, send func(control.LeaseEvent) error) error {
	img, err := j.LoadImage(ctx)
	if err != nil {
		return err
	}
	brief, cancel := j.swarm.Node.WithGrace(ctx, j.swarm.o.Ask) // the check would wait out an outage, which the caller need not
	defer cancel()
	if err := j.authorize(brief); err != nil {
		return err
	}
	leased := &control.LeasedImage{UseOwnCopy: true, Offline: j.Plan().Offline}
	if q.OwnCopyIsShared {
		leased.Fallback = "the agents' download is slow, so nodes read your cached copy from the shared file system; stage the image before the job"
		j.Progress.Update(func(s *control.HostState) { s.Fallback = cmp.Or(s.Fallback, leased.Fallback) })
	}
	leased.Resolved, err = image.EncodeImage(img)
	if err != nil {
		return err
	}
	if err := send(control.LeaseEvent{Job: j.ID, Image: leased}); err != nil {
		return err
	}
	j.ranOwnCopy.Store(true)
	_, err = j.Until(ctx, func(s control.HostState) bool { return s.Phase == control.PhaseFailed })
	return err
}

// reportProgress returns the first state that is sufficient. It sends at least one event.
func reportProgress(ctx context.Context, j *Job, send func(control.LeaseEvent) error, suffices func(control.HostState) bool) (control.HostState, error) {
	for {
		s := j.Progress.State()
		if err := send(control.LeaseEvent{Job: j.ID, Total: s.Total, Present: s.Present}); err != nil || suffices(s) {
			return s, err
		}
		poll, cancel := context.WithTimeout(ctx, stateEvery)
		_, _ = j.Until(poll, suffices)
		cancel()
		if err := cmp.Or(context.Cause(ctx), context.Cause(j.ctx)); err != nil {
			return s, err
		}
	}
}

func leasedImage(ctx context.Context, j *Job, began time.Time) (*control.LeasedImage, error) {
	img, err := j.LoadImage(ctx)
	if err == nil && img.IsDirectory() && began.Sub(j.swarm.Authz.SignedAt(j.Plan().Spec)) > hostpath.ListingTTL {
		err = j.Request().CheckListing(ctx, img)
	}
	if err != nil {
		return nil, err
	}
	st := j.swarm.o.Store
	leased := &control.LeasedImage{Indexes: map[ztoc.Digest]ztoc.BlobRef{}, Profile: image.ProfileOf(st, img, j.ID)}
	for _, l := range img.Layers {
		if index, ok := layerindex.In(st).Stat(l, layerindex.Trusted, layerindex.Job(j.ID)); ok {
			leased.Indexes[l.Digest] = index
		}
	}
	leased.Offline, leased.Fallback, leased.Store = j.Plan().Offline, j.Progress.State().Fallback, st.Dir()
	leased.IndexTrust = int(j.swarm.Resolver.IndexTrust(j.Request()))
	j.donors.addTo(leased)
	leased.Resolved, err = image.EncodeImage(img)
	return leased, err
}
