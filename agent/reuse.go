package agent

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/reuse"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// A job whose spec has donors stages in up to two rounds:
//
//  1. It downloads the changed ranges of its layers and the donors' ranges that it lacks, and checks them against their
//     indexes. Every file is then local.
//  2. It downloads the exact layers only if they are requested, if a donor is lost, or as the one node that keeps them for
//     the cluster.
//
// Any failure that concerns a donor leads straight to the second round.

// donorCheck is how often a job looks whether its donors are still cached. They are not reserved, so that they keep no
// other job from starting.
const donorCheck = 5 * time.Second

// maxSpanRepairs is how often a corrupt span is fetched again before the job does without donors.
const maxSpanRepairs = 2

// reuseState is a job's use of donors.
type reuseState struct {
	mu      sync.Mutex
	plan    *reuse.Plan // nil unless the first round has begun
	encoded []byte
	allowed bool // the user may read the donors
}

func (r *reuseState) get() (plan *reuse.Plan, encoded []byte, allowed bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.plan, r.encoded, r.allowed
}

// selectRanges decides what this node downloads. It does nothing without donors.
func (j *job) selectRanges(ctx context.Context) {
	if len(j.session.Plan.Donors) == 0 {
		return
	}
	go func() { // a request may raise the readiness at any time
		_, err := j.until(j.ctx, func(control.HostState) bool { return !j.request().MayReuse() })
		if err == nil {
			j.session.SelectExact(false)
		}
	}()
	_, replaced := j.session.Partial()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(replaced, cancel)()
	if err := j.selectFiles(ctx); err != nil {
		j.dropDonors(err)
	}
}

func (j *job) selectFiles(ctx context.Context) error {
	switch {
	case !j.request().MayReuse() || j.a.o.Trust == TrustSelf:
		return errors.New("the exact layers are required")
	case j.session.Complete():
		return errors.New("the image is cached")
	}
	encoded, err := j.session.Metadata(ctx, resolve.ReuseBlob)
	if err != nil {
		return err
	}
	plan, err := reuse.Decode(encoded)
	if err != nil {
		return err
	}
	if !resolve.Describes(plan, j.session.Plan.Spec) {
		return fmt.Errorf("the reuse plan is for other layers: %w", ztoc.ErrInvalid)
	}
	for _, l := range plan.Layers {
		own, ok := layerindex.In(j.a.o.Store).Stat(origin.Descriptor{Digest: l.Blob.Digest, Size: l.Blob.Size}, layerindex.Trusted)
		if ok && own.Digest != l.Index {
			return fmt.Errorf("this node has another index of layer %s", l.Blob.Digest)
		}
	}
	j.reuse.mu.Lock()
	j.reuse.plan, j.reuse.encoded = plan, encoded
	j.reuse.mu.Unlock()
	j.session.SelectFiles(plan)
	return nil
}

// dropDonors begins the second round.
func (j *job) dropDonors(cause error) {
	if j.ctx.Err() == nil {
		j.a.log.Info("downloading the whole image instead of reusing files", "job", j.id, "cause", cause)
	}
	j.session.SelectExact(false)
}

// handOverDonors checks that the user may read the donors, and caches what the job's mount needs to do so.
func (j *job) handOverDonors(ctx context.Context, img origin.Image) error {
	if err := j.session.AwaitSelection(ctx); err != nil {
		return err
	}
	partial, replaced := j.session.Partial()
	if partial {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(replaced, cancel)()
		err := j.allowDonors(ctx, img)
		if err == nil {
			return nil
		}
		j.dropDonors(err)
	}
	// Job IDs recur. The plan of a resumed mount stays, and so does the one that is pinned for containerd.
	if j.progress.State().Mount == "" && !j.request().Pulled {
		_ = reuse.Save(j.a.o.Store, j.id, nil) // it would be this user's, for this image
	}
	return nil
}

func (j *job) allowDonors(ctx context.Context, img origin.Image) error {
	st, q := j.a.o.Store, j.request()
	plan, encoded, _ := j.reuse.get()
	if !q.Privileged() {
		if err := j.session.Access.MayReadDonors(ctx); err != nil {
			return err
		}
	}
	if err := j.indexes.AdoptDonors(ctx); err != nil {
		return err
	}
	if err := reuse.Save(st, j.id, encoded); err != nil {
		return err
	}
	if j.session.Access.Signer != "" {
		_ = reuse.Save(st, resolve.LastPlanName(q, img), encoded) // only for an outage
	}
	j.reuse.mu.Lock()
	j.reuse.allowed = true
	j.reuse.mu.Unlock()
	j.progress.Update(func(s *control.HostState) { s.Reused = plan.Reused() })
	return nil
}

// mayRead reports whether the job's user may be sent blob n.
func (j *job) mayRead(n int) bool {
	_, _, allowed := j.reuse.get()
	return allowed || !j.session.Plan.IsForReuse(n)
}

// verifyFiles ends the first round. It reports false if the second has begun meanwhile, or the job has no donors.
func (j *job) verifyFiles(ctx context.Context) (local bool, err error) {
	if err := j.session.AwaitSelection(ctx); err != nil {
		return false, err
	}
	partial, replaced := j.session.Partial()
	if !partial {
		return false, nil
	}
	round, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(replaced, cancel)()
	// Access checks may still need an exact layer, and the mount is waiting for the CPU.
	_, err = j.until(round, func(s control.HostState) bool { return s.Ready != "" })
	if err == nil {
		err = j.verifyParts(round)
	}
	switch {
	case ctx.Err() != nil:
		return false, context.Cause(ctx)
	case err != nil && replaced.Err() == nil:
		j.dropDonors(err)
	}
	return err == nil, nil
}

func (j *job) verifyParts(ctx context.Context) error {
	plan, _, _ := j.reuse.get()
	p := j.session.Plan
	for _, n := range p.Layers {
		if plan.Layer(p.Spec.Blobs[n].BlobRef) == nil {
			if err := j.indexes.VerifyLayer(ctx, n); err != nil {
				return err
			}
		}
	}
	for _, part := range plan.Parts() {
		if err := j.verifySpans(ctx, part); err != nil {
			return err
		}
	}
	return nil
}

// verifySpans checks the spans in a part as they arrive, and has corrupt ones fetched again.
func (j *job) verifySpans(ctx context.Context, part reuse.Part) error {
	n := j.session.Plan.Number(part.Blob.Digest)
	h := j.session.Blobs[n]
	if h.Verified() {
		return nil
	}
	packed, err := j.session.Metadata(ctx, j.session.Plan.Number(part.Index))
	if err != nil {
		return err
	}
	z, err := ztoc.Unpack(packed)
	if err != nil {
		return err
	}
	if z.BlobSize != part.Blob.Size {
		return ztoc.ErrIndex
	}
	arriving := h.Reader(ctx).(io.ReaderAt)
	var buf []byte
	for i := range z.NumSpans() {
		span := z.Span(i).Blob
		if !part.Includes(span) {
			continue
		}
		buf = slices.Grow(buf[:0], int(span.Len()))[:span.Len()]
		for try := 0; ; try++ {
			if _, err := arriving.ReadAt(buf, span.Start); err != nil {
				return err
			}
			wrong := z.VerifySpan(i, buf)
			if wrong == nil {
				break
			}
			if try == maxSpanRepairs {
				return wrong
			}
			if err := j.session.Reject(ctx, n, span, wrong.Error()); err != nil {
				return err
			}
		}
	}
	return nil
}

// hasFiles reports whether every file of the image can be read from the cache, with or without donors.
func (j *job) hasFiles() bool {
	plan, _, allowed := j.reuse.get()
	if j.session.Complete() {
		return true
	}
	if !allowed {
		return false
	}
	p := j.session.Plan
	incomplete := func(n int) bool { return plan.Layer(p.Spec.Blobs[n].BlobRef) == nil && !j.session.Blobs[n].Complete() }
	return !slices.ContainsFunc(p.Layers, incomplete) && !slices.ContainsFunc(plan.Parts(), func(part reuse.Part) bool {
		h := j.session.Blobs[p.Number(part.Blob.Digest)]
		return slices.ContainsFunc(part.Ranges, func(r ztoc.Range) bool { return !h.Have(r) })
	})
}

// reachedLocal records the end of the first round.
func (j *job) reachedLocal() {
	if q := j.request(); q.NoMount && !j.isDelegated() {
		j.a.catalog.List(*j.image.Load())
	}
	j.releaseUnlessMounted()
	j.progress.Update(func(s *control.HostState) { s.Local = true })
	j.progress.Event(control.PointLocal, 0)
	if j.progress.State().Ready == control.Mounted {
		j.reached(control.Warm)
	}
	j.a.removeSecret(j.id)
	j.saveHistory()
	j.a.node.AnnounceSoon()
}

// awaitSecondRound returns when the exact layers are selected.
func (j *job) awaitSecondRound(ctx context.Context) error {
	var keeping <-chan time.Time
	if j.keepsExactLayers() {
		keeping = time.After(startupGrace)
	}
	for check := time.Tick(donorCheck); ; {
		partial, replaced := j.session.Partial()
		if !partial {
			return nil
		}
		select {
		case <-replaced.Done():
		case <-check:
			if q := j.request(); q.Served() && !j.session.HasSelected() {
				j.dropDonors(errors.New("a donor is no longer cached"))
			}
		case <-keeping:
			if len(j.a.node.Members()) > 1 && !j.session.HeldElsewhere(ctx) {
				j.session.SelectExact(true)
			}
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// keepsExactLayers reports whether this is the node that completes the layers for later jobs on other nodes, since only
// complete blobs are announced. A seed outside the job does not stay long enough.
func (j *job) keepsExactLayers() bool {
	p := j.session.Plan
	inJob := func(i int) bool { return resolve.JobOn(p.Spec, p.Nodes[i].Name) == p.Spec.Job }
	for _, i := range p.Seeds() {
		if inJob(i) {
			return i == p.Me
		}
	}
	for i := range p.Nodes {
		if inJob(i) {
			return i == p.Me
		}
	}
	return false
}

// forgetDonors removes what handOverDonors has cached for the job.
func (j *job) forgetDonors() {
	if len(j.session.Plan.Donors) > 0 {
		_ = reuse.Save(j.a.o.Store, j.id, nil) // otherwise it is evicted later
	}
}

// verifyExact is indexer.Set.VerifyLayer for an access check, which needs the whole layer.
func (j *job) verifyExact(ctx context.Context, n int) error {
	j.session.SelectExact(false)
	return j.indexes.VerifyLayer(ctx, n)
}
