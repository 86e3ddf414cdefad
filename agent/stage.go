package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/daemon/mounts"
	"github.com/muster-hpc/muster/agent/internal/panics"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/internal/swarm/transfer"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// stage is the whole flow on one node.
func (j *job) stage(ctx context.Context) error {
	j.progress.Phase("resolve")
	defer j.mount.Unprepare()
	defer j.releaseUnlessMounted()
	if err := j.a.prepareCache(); err != nil {
		return err
	}
	if j.request().Job == resolve.ContainerdJob && j.wantsMount() { // it never reuses an idle mount
		j.mount.Prepare()
	}
	j.recoverSecret(ctx)
	claimed := await.Closed(j.claimed)
	err := j.resolution.Run(ctx, j.request(), j.use)
	if err != nil && !claimed && await.Chan(ctx, j.claimed) == nil { // retry with the user's request
		err = j.resolution.Run(ctx, j.request(), j.use)
	}
	if err != nil {
		return err
	}
	j.progress.Event(control.PointResolved, 0)
	if err := j.reserve(); err != nil {
		return err
	}

	go func() {
		if await.Chan(j.ctx, j.session.StoppedSeeding()) == nil {
			j.a.node.MarkSlow()
		}
	}()

	j.progress.Phase("fetch")
	g, first := panics.WithContext(ctx)
	var withDonors bool // see reuse.go
	g.Go(func() error { j.selectRanges(first); return nil })
	g.Go(func() (err error) { withDonors, err = j.fill(first); return err })
	g.Go(func() error { return j.indexAndMount(first) })
	g.Go(func() error { j.prepareMount(first); return nil })
	if err := g.Wait(); err != nil {
		return err
	}
	if withDonors {
		j.reachedLocal()
		if err := j.awaitSecondRound(ctx); err != nil {
			return err
		}
		if _, err := j.fill(ctx); err != nil {
			return err
		}
	}
	j.session.Access.Publish()
	j.a.resolver.Promote(j.session.Plan)
	j.a.resolver.RememberFile(*j.image.Load(), j.request().UID)
	if q := j.request(); q.NoMount && q.Layers == 0 {
		j.a.catalog.List(*j.image.Load())
	}
	if s := j.progress.State(); s.Mount != "" && !s.Done() { // a running program would see its files change
		j.bindRawFiles(ctx)
	}
	j.releaseUnlessMounted() // before the caller goes on to its next image
	j.reached(control.Complete)
	j.a.removeSecret(j.id)
	j.a.node.AnnounceSoon()
	return nil
}

// use sets up the parts of the job that depend on its plan.
func (j *job) use(p *resolve.Plan, generated resolve.Generated) error {
	a := j.a
	session, err := a.transfers.NewSession(j.ctx, transfer.Job{
		Plan: p, Progress: j.progress, Accepted: j.accepted, Request: j.request, Regenerate: j.resolution.Regenerate,
		Background: j.background, Authorize: j.accessToken,
	}, generated)
	if err != nil {
		return err
	}
	j.progress.Update(func(s *control.HostState) {
		s.Retrying, s.Incomplete = "", ""
		if s.Total = p.Size; p.Spec.KnowsFirst() {
			s.Start = control.StartProfile
		}
	})
	defer a.authz.Flush()
	a.mu.Lock()
	defer a.mu.Unlock()
	j.session, j.indexes = session, a.indexer.NewSet(session, j.finished)
	if a.jobs[j.id] == j { // it may have been withdrawn meanwhile
		session.Register(generated)
	}
	return nil
}

// indexAndMount takes the job to the readiness levels mounted and warm.
func (j *job) indexAndMount(ctx context.Context) error {
	img, err := j.loadImage(ctx)
	if err != nil {
		return err
	}
	close(j.loaded)
	if err := j.indexes.Ensure(ctx, img); err != nil {
		return err
	}
	j.progress.Event(control.PointIndexed, 0)
	j.saveProfile(ctx, img)
	if err = await.Chan(ctx, j.claimed); err == nil && img.Ref.String() != j.request().Image {
		img, err = j.loadImage(ctx) // only now is it known which image the user wants
	}
	if err == nil {
		err = j.authorize(ctx)
	}
	if err == nil {
		err = j.reserve() // if it has been claimed only now
	}
	if err == nil {
		err = j.handOverDonors(ctx, img)
	}
	if err == nil && j.wantsMount() {
		err = j.mountImage(ctx, img)
	}
	if err != nil {
		return err
	}
	j.reached(control.Mounted)
	j.a.node.AnnounceSoon()
	if j.session.Plan.Spec.KnowsFirst() || j.session.Complete() { // without a profile, only a complete image is warm
		if err = j.session.AwaitStartupSet(ctx); err == nil {
			j.reached(control.Warm)
		}
	}
	return err
}

// loadImage waits for the resolved image, checks it against the request, and returns the requested layers.
func (j *job) loadImage(ctx context.Context) (origin.Image, error) {
	if err := j.resolution.Wait(ctx); err != nil {
		return origin.Image{}, err
	}
	if j.encoded.Load() == nil {
		b, err := j.session.Metadata(ctx, 0)
		if err != nil {
			return origin.Image{}, err
		}
		j.encoded.Store(&b)
	}
	img, err := j.a.resolver.DecodeImage(*j.encoded.Load(), j.request(), j.session.Plan)
	if err != nil {
		return img, fmt.Errorf("as resolved by node %s: %w", cmp.Or(j.session.Access.Signer, "(not signed)"), err)
	}
	j.image.Store(&img)
	wanted := img.Lowest(j.request().Layers)
	j.rawFiles.Store(new(image.PrepareRawFiles(j.a.o.Store, wanted, j.a.log.Logger)))
	return wanted, nil
}

// saveProfile caches the startup profile for the mount.
func (j *job) saveProfile(ctx context.Context, img origin.Image) {
	for n := range j.session.Blobs {
		if !j.session.Plan.IsProfile(n) {
			continue
		}
		profile, err := j.session.Metadata(ctx, n)
		if err == nil {
			err = image.KeepProfile(j.a.o.Store, img, j.id, profile)
		}
		if err != nil && ctx.Err() == nil {
			j.a.log.Info("not using a startup profile", "job", j.id, "cause", err)
		}
	}
}

func (j *job) authorize(ctx context.Context) error {
	if q := j.request(); !q.Privileged() {
		return j.session.Access.MayRead(ctx, q.UID, j.verifyExact)
	}
	return nil
}

// fill downloads and verifies what is selected. withDonors says that this was not the exact layers.
func (j *job) fill(ctx context.Context) (withDonors bool, _ error) {
	g, ctx := panics.WithContext(ctx)
	verified := make(chan struct{})
	g.Go(func() error { return j.session.Fill(ctx, verified, j.download) })
	g.Go(func() (err error) {
		defer close(verified)
		// Verification seals a raw blob only if loadImage has made it a plain file before.
		if err := await.Chan(ctx, j.loaded); err != nil {
			return err
		}
		if err := j.yieldToContainer(ctx); err != nil {
			return err
		}
		withDonors, err = j.verifyFiles(ctx)
		if withDonors || err != nil {
			return err
		}
		return j.verify(ctx)
	})
	err := g.Wait()
	return withDonors, err
}

func (j *job) verify(ctx context.Context) error {
	g, ctx := panics.WithContext(ctx)
	for _, n := range j.session.Plan.Layers {
		g.Go(func() error { return j.indexes.VerifyLayer(ctx, n) })
	}
	return g.Wait()
}

func (j *job) wantsMount() bool {
	return await.Closed(j.claimed) && !j.request().NoMount && j.a.o.Mounts != ""
}

// prepareMount starts the mount's processes while the last index is being built, which all nodes are waiting for.
func (j *job) prepareMount(ctx context.Context) {
	p := j.session.Plan
	if n := p.LargestUnindexed(); n >= 0 && j.session.Blobs[n].Wait(ctx, ztoc.Range{End: p.Spec.Blobs[n].Size / 2}) == nil &&
		j.wantsMount() && !j.a.mounts.HasIdle(j.request().UID, p.Digests) {
		j.mount.Prepare()
	}
}

func (j *job) mountSpec(img origin.Image) mounts.Spec {
	q := j.request()
	return mounts.Spec{
		Image: img, Platform: q.Platform, Layers: q.Layers, UID: q.UID, GID: q.GID, Alone: len(q.Hosts) == 1,
		Reusable: q.Job != resolve.ContainerdJob, // containerd relies on stable paths
		Raw:      q.FromContainerd(),             // other images build on its snapshots
	}
}

func (j *job) mountImage(ctx context.Context, img origin.Image) error {
	began, spec := time.Now(), j.mountSpec(img)
	if resumed := j.progress.State().Mount != ""; resumed || !j.mount.Claim(ctx, spec, j.saveRecord) {
		if err := j.mount.Start(ctx, spec); err != nil {
			j.mountFailed.Store(ctx.Err() == nil)
			if !resumed {
				j.a.removeRecord(j.id)
			}
			return err
		}
	}
	j.bindRawFiles(ctx)
	dir := j.mount.Dir()
	j.progress.Update(func(s *control.HostState) { s.Mount, s.Start = dir, cmp.Or(s.Start, control.StartGuess) })
	j.progress.Event("mount", time.Since(began))
	return nil
}

// run stages and records the outcome.
func (j *job) run() {
	defer close(j.finished)
	ctx, cancel := context.WithCancelCause(blob.WithPace(j.ctx, j.pace))
	defer cancel(nil)
	go func() {
		for await.Chan(ctx, j.timeout.C) == nil {
			if !j.retriesDownload() { // work beyond the requested readiness has no time limit
				cancel(fmt.Errorf("not staged within %v: %w", j.request().Limit(), context.DeadlineExceeded))
			}
		}
	}()
	err := panics.Catch(func() error { return j.stage(ctx) })
	if err == nil {
		j.a.log.Info("staged", "job", j.id, "image", j.request().Image, "took", time.Since(j.progress.Began))
		j.confirmIndexes(ctx)
		j.a.node.AnnounceSoon()
		return
	}
	if c := context.Cause(ctx); c != nil && !errors.Is(err, c) {
		err = c
	}
	err = j.explainSeedError(j.explainCacheError(err))
	if j.session != nil {
		j.session.Abandon()
	} else {
		j.resolution.Fail(err)
	}
	switch {
	case errors.Is(err, errUnstaged), errors.Is(err, errStopped):
	case errors.Is(err, errOver):
		j.progress.Update(func(s *control.HostState) {
			if !s.Done() {
				s.Phase, s.Over, s.Error, s.Took = control.PhaseFailed, true, err.Error(), time.Since(j.progress.Began)
			}
		})
	case j.a.drop(j):
	case j.isDelegated(): // the job's own nodes report it
		j.a.log.Warn("cannot get an image for another node's job", "job", j.id, "image", j.request().Image, "cause", err)
		j.progress.Fail(err, j.a.o.ExitCode(err))
	case j.progress.State().Done(): // as ready as requested; reads fetch what is missing
		j.a.log.Warn("an image is not complete", "job", j.id, "image", j.request().Image, "cause", err)
		j.progress.Update(func(s *control.HostState) { s.Incomplete = err.Error() })
	default:
		j.fail(err)
	}
}

// confirmIndexes checks the indexes that peers built. A mount with a wrong one is removed, so that programs get errors
// instead of wrong files.
func (j *job) confirmIndexes(ctx context.Context) {
	if (j.wantsMount() || j.request().Leased) && await.Sleep(ctx, startupGrace) != nil {
		return
	}
	if err := j.indexes.Confirm(ctx, *j.image.Load()); err != nil {
		j.session.Abandon()
		j.fail(err)
		if _, err := j.mount.Remove(nil); err != nil {
			j.a.log.Error("cannot remove a mount that shows wrong files", "job", j.id, "cause", err)
		}
	} else if j.a.o.Push {
		j.indexes.Push(ctx)
	}
}

func (j *job) fail(err error) {
	q, log, code := j.request(), j.a.log, j.a.o.ExitCode(err)
	if e, ok := errors.AsType[*control.Error](err); ok {
		code = e.Code
	}
	log.Error("a stage failed", "job", j.id, "image", q.Image, "cause", err)
	log.Audit("stage-failed", "job", j.id, "image", q.Image, "uid", q.UID, "cause", err.Error())
	log.Stages.WithLabelValues("failed").Inc()
	j.progress.Fail(err, code)
	j.saveHistory()
}

// reached records a readiness level. The request is done at the one that it asked for.
func (j *job) reached(r control.Ready) {
	j.mu.Lock() // adopt may raise the requested level
	q, done := j.req, j.progress.Reach(r, j.req.Ready)
	j.mu.Unlock()
	if log, seconds := j.a.log, time.Since(j.progress.Began).Seconds(); done {
		log.Stages.WithLabelValues("done").Inc()
		log.StageSeconds.Observe(seconds)
		log.Audit("stage", "job", j.id, "image", q.Image, "digest", string(j.session.Plan.Spec.Manifest), "uid", q.UID,
			"ready", string(r), "seconds", seconds)
	}
	if done || r == control.Complete {
		j.saveHistory()
	}
}
