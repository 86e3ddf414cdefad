package swarm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/internal/swarm/transfer"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/internal/startup"
)

// stage is the whole flow on one node.
func (j *Job) stage(ctx context.Context) error {
	j.Progress.Phase("resolve")
	defer j.space.releaseUnused()
	if err := j.space.prepare(); err != nil {
		return err
	}
	end := j.Consumer.Begin(ctx)
	defer end()
	generated, err := j.resolve(ctx)
	if err != nil {
		return err
	}
	j.Progress.Event(control.PointResolved, 0)
	wasOwned := j.Owned()
	if err := j.space.reserve(); err != nil {
		return err
	}
	if err := j.Session.Restore(generated); err != nil { // other jobs could evict them while this one was making room
		return err
	}

	go func() {
		if await.Chan(j.ctx, j.Session.StoppedSeeding()) == nil {
			j.swarm.Node.MarkSlow()
		}
	}()

	j.Progress.Phase("fetch")
	g, first := panics.WithContext(ctx)
	var withDonors bool // see donors.go
	g.Go(func() error { j.donors.selectRanges(first); return nil })
	g.Go(func() (err error) { withDonors, err = j.fill(first); return err })
	delivered := make(chan struct{})
	g.Go(func() error { defer close(delivered); return j.indexAndDeliver(first) })
	if !wasOwned {
		g.Go(func() error { return j.space.reserveOnceOwned(delivered) })
	}
	g.Go(func() error { j.Consumer.Prepare(first); return nil })
	if err := g.Wait(); err != nil {
		return err
	}
	if withDonors {
		j.reachedLocal()
		if err := j.donors.awaitSecondRound(ctx); err != nil {
			return err
		}
		if _, err := j.fill(ctx); err != nil {
			return err
		}
	}
	j.Session.Access.Publish()
	j.swarm.Resolver.Promote(j.Session.Plan)
	j.swarm.Resolver.RememberFile(*j.Image(), j.Request().UID)
	if j.traits().listsImage {
		j.list(*j.Image())
	}
	j.Consumer.Complete(ctx)
	j.space.releaseUnused() // before the caller goes on to its next image
	j.reached(control.Complete)
	j.Consumer.SyncCredentials()
	j.swarm.Node.AnnounceSoon()
	return nil
}

// resolve obtains the job's plan. It returns the blobs that this node has generated for it, if any.
func (j *Job) resolve(ctx context.Context) (generated resolve.Generated, _ error) {
	use := func(p *resolve.Plan, g resolve.Generated) error {
		generated = g
		return j.use(p, g)
	}
	claimed := j.Claimed()
	resolving := origin.OnRetry(ctx, j.Progress.Retrying)
	err := j.resolution.Run(resolving, j.Request(), use)
	if err != nil && !claimed && await.Chan(ctx, j.request.claimed) == nil { // retry with the user's request
		err = j.resolution.Run(resolving, j.Request(), use)
	}
	return generated, err
}

// use sets up the parts of the job that depend on its plan.
func (j *Job) use(p *resolve.Plan, generated resolve.Generated) error {
	sw := j.swarm
	j.pacer.notePlan(p)
	if p.LayerWait > 0 {
		j.Progress.Event("small layers", p.LayerWait)
	}
	session, err := sw.Transfers.NewSession(j.ctx, transfer.Job{
		Plan: p, Progress: j.Progress, Accepted: j.accepted, Request: j.Request, Regenerate: j.resolution.Regenerate,
		Background: j.Background, Authorize: j.accessToken, OnDemand: j.pacer.schedule().OnDemand, Renew: j.renewal.renew,
		Yields: func() bool { return j.pacer.schedule().DownloadYields },
	}, generated)
	if err != nil {
		return err
	}
	j.Progress.Update(func(s *control.HostState) {
		s.Retrying, s.Incomplete, s.Offline, s.Fallback = "", "", p.Offline, p.Fallback
		if s.Total = p.Size; p.Spec.KnowsFirst() {
			s.Start = control.StartProfile
		}
	})
	defer sw.Authz.Flush()
	sw.mu.Lock()
	defer sw.mu.Unlock()
	j.Session, j.indexes = session, sw.Indexer.NewSet(session, j.finished)
	if sw.jobs[j.ID] == j { // it may have been withdrawn meanwhile
		session.Register(generated)
	}
	return nil
}

// indexAndDeliver takes the job to the readiness levels mounted and warm.
func (j *Job) indexAndDeliver(ctx context.Context) error {
	img, err := j.LoadImage(ctx)
	if err != nil {
		return err
	}
	close(j.image.loaded)
	if err := j.indexes.Ensure(ctx, img); err != nil {
		return err
	}
	j.Progress.Event(control.PointIndexed, 0)
	j.image.saveProfile(ctx, img)
	if err = await.Chan(ctx, j.request.claimed); err == nil && img.Ref.String() != j.Request().Image {
		img, err = j.LoadImage(ctx) // only now is it known which image the user wants
	}
	if err == nil {
		differs := j.Session.CheckMount(ctx, img)
		// The image's path may hold different files here than on the node that resolved the image. That fails the job only if the agent
		// mounts the image. If the user's command mounts the image, the command reports the mismatch. A mount from before a restart stays.
		if j.traits().Mounts && j.Progress.State().Mount == "" {
			err = differs
		}
	}
	if err == nil {
		err = j.authorize(ctx)
	}
	if onDemand, _ := j.Session.OnDemand(); err == nil && onDemand {
		err = j.Session.HoldFile(ctx)
	}
	if err == nil {
		err = j.awaitOwner(ctx)
	}
	if err == nil {
		// Call reserve again. If a peer started the job, the first call may have done nothing, because no local user needed the image yet.
		err = j.space.reserve()
	}
	if err == nil {
		err = j.donors.handOver(ctx, img)
	}
	if err == nil {
		j.Session.CheckIsolation(ctx)
		err = j.Consumer.Deliver(ctx, img)
	}
	if err != nil {
		return err
	}
	// Add the image to the list of cached images now, because a short job may end before Job.stage adds it.
	if j.traits().listsImage && j.Session.Complete() {
		j.list(img)
	}
	j.reached(control.Mounted)
	j.swarm.Node.AnnounceSoon()
	publisher{j}.begin()
	if j.Session.Plan.Spec.KnowsFirst() || j.Session.Complete() { // without a profile, only a complete image is warm
		if err = j.Session.AwaitStartupSet(ctx); err == nil {
			j.reached(control.Warm)
		}
	}
	return cmp.Or(err, j.space.checkDisk()) // the job then goes on without a background download
}

func (j *Job) authorize(ctx context.Context) error {
	if !j.traits().skipsAccessChecks {
		return j.Session.Access.MayRead(ctx, j.Request().UID, j.donors.verifyExact)
	}
	return nil
}

// fill downloads and verifies what is selected. withDonors says that this was not the exact layers.
func (j *Job) fill(ctx context.Context) (withDonors bool, _ error) {
	if err := j.awaitFullDownload(ctx); err != nil {
		return false, err
	}
	g, ctx := panics.WithContext(ctx)
	verified := make(chan struct{})
	g.Go(func() error { return j.Session.Fill(ctx, verified, j.pacer.download) })
	g.Go(func() (err error) {
		defer close(verified)
		// Verification seals a raw blob only if LoadImage has made it a plain file before.
		if err := await.Chan(ctx, j.image.loaded); err != nil {
			return err
		}
		if err := j.pacer.yieldToContainer(ctx); err != nil {
			return err
		}
		withDonors, err = j.donors.verifyFiles(ctx)
		if withDonors || err != nil {
			return err
		}
		return j.verify(ctx)
	})
	err := g.Wait()
	return withDonors, err
}

func (j *Job) verify(ctx context.Context) error {
	g, ctx := panics.WithContext(ctx)
	for _, n := range j.Session.Plan.Layers {
		g.Go(func() error {
			if err := j.pacer.awaitLayer(ctx, j.Session.Blobs[n]); err != nil {
				return err
			}
			return j.indexes.VerifyLayer(ctx, n)
		})
	}
	return g.Wait()
}

// run stages and records the outcome.
func (j *Job) run() {
	defer close(j.finished)
	ctx, cancel := context.WithCancelCause(blob.WithPace(j.ctx, j.pacer.pace))
	defer cancel(nil)
	j.space.stopStaging = cancel
	go func() {
		for await.Chan(ctx, j.request.timeout.C) == nil {
			if !j.retriesDownload() { // work beyond the requested readiness has no time limit
				cancel(fmt.Errorf("not staged within %v: %w", j.Request().Limit(), context.DeadlineExceeded))
			}
		}
	}()
	err := panics.Catch(func() error { return j.stage(ctx) })
	if err == nil {
		j.swarm.Log.Info("staged", "job", j.ID, "image", j.Request().Image, "took", time.Since(j.Progress.Began))
		j.confirmIndexes(ctx)
		j.swarm.Node.AnnounceSoon()
		return
	}
	if c := context.Cause(ctx); c != nil && !errors.Is(err, c) {
		err = c
	}
	err = j.seeds.explain(j.space.explain(err))
	j.stalled.Store(&err)
	if j.Session != nil {
		j.Session.Abandon()
	} else {
		j.resolution.Fail(err)
	}
	switch {
	case errors.Is(err, errUnstaged), errors.Is(err, errStopped):
	case errors.Is(err, errOver):
		j.Progress.Update(func(s *control.HostState) {
			if !s.Done() {
				s.Phase, s.Over, s.Error, s.Took = control.PhaseFailed, true, err.Error(), time.Since(j.Progress.Began)
			}
		})
	case (!j.Claimed() || j.traits().Leased) && j.swarm.drop(j):
		// drop has removed the job, so there is nothing to report. Only unclaimed jobs and leases are dropped. Other failed jobs are kept,
		// because nodes that start later may still request the transfer plan.
	case j.wasDeclined(): // Log no error, because the user's command will open the image without the agent.
		j.Progress.Fail(err, control.CodeUnsupported)
	case !j.traits().ofThisNode:
		// This node was only fetching the image for a job on other nodes. Those nodes report the failure, so a warning is enough here.
		j.swarm.Log.Warn("cannot get an image for another node's job", "job", j.ID, "image", j.Request().Image, "cause", err)
		j.Progress.Fail(err, j.swarm.o.ExitCode(err))
	case j.Progress.State().Done(): // as ready as requested; reads fetch what is missing
		j.swarm.Log.Warn("an image is not complete", "job", j.ID, "image", j.Request().Image, "cause", err)
		j.Progress.Update(func(s *control.HostState) { s.Incomplete = err.Error() })
	default:
		j.fail(err)
	}
}

// confirmIndexes checks the indexes that peers built. An image with a wrong one is withdrawn, so that programs get errors
// instead of wrong files.
func (j *Job) confirmIndexes(ctx context.Context) {
	if j.hasReaders() && await.Sleep(ctx, startup.Period) != nil {
		return
	}
	if err := j.indexes.Confirm(ctx, *j.Image()); err != nil {
		j.Session.Abandon()
		j.fail(err)
		if _, err := j.Consumer.Release(false); err != nil {
			j.swarm.Log.Error("cannot remove a mount that shows wrong files", "job", j.ID, "cause", err)
		}
	} else if j.swarm.o.Push {
		j.indexes.Push(ctx)
	}
}
