package swarm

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
	"github.com/muster-hpc/muster/agent/internal/swarm/indexer"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/startup"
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

// donors are the layers of earlier image versions from which a job reads its unchanged files.
type donors struct {
	job *Job

	mu      sync.Mutex
	plan    *reuse.Plan // nil unless the first round has begun
	encoded []byte
	allowed bool // the user may read the donors
}

func (d *donors) get() (plan *reuse.Plan, encoded []byte, allowed bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.plan, d.encoded, d.allowed
}

// selectRanges decides what this node downloads. It does nothing without donors.
func (d *donors) selectRanges(ctx context.Context) {
	j := d.job
	if len(j.Session.Plan.Donors) == 0 {
		return
	}
	go func() { // a request may raise the readiness at any time
		_, err := j.Until(j.ctx, func(control.HostState) bool { return !j.Request().MayReuse() })
		if err == nil {
			j.Session.SelectExact(false)
		}
	}()
	_, replaced := j.Session.Partial()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(replaced, cancel)()
	if err := d.selectFiles(ctx); err != nil {
		d.drop(err)
	}
}

func (d *donors) selectFiles(ctx context.Context) error {
	j := d.job
	switch {
	case !j.Request().MayReuse() || j.swarm.o.Trust == indexer.TrustSelf:
		return errors.New("the exact layers are required")
	case j.Session.Complete():
		return errors.New("the image is cached")
	}
	encoded, err := j.Session.Metadata(ctx, resolve.ReuseBlob)
	if err != nil {
		return err
	}
	plan, err := reuse.Decode(encoded)
	if err != nil {
		return err
	}
	if !resolve.Describes(plan, j.Session.Plan.Spec) {
		return fmt.Errorf("the reuse plan is for other layers: %w", ztoc.ErrInvalid)
	}
	for _, l := range plan.Layers {
		own, ok := layerindex.In(j.swarm.o.Store).Stat(origin.Descriptor{Digest: l.Blob.Digest, Size: l.Blob.Size}, layerindex.Trusted)
		if ok && own.Digest != l.Index {
			return fmt.Errorf("this node has another index of layer %s", l.Blob.Digest)
		}
	}
	d.mu.Lock()
	d.plan, d.encoded = plan, encoded
	d.mu.Unlock()
	j.Session.SelectFiles(plan)
	return nil
}

// drop begins the second round.
func (d *donors) drop(cause error) {
	j := d.job
	if j.ctx.Err() == nil {
		j.swarm.Log.Info("downloading the whole image instead of reusing files", "job", j.ID, "cause", cause)
	}
	j.Session.SelectExact(false)
}

// handOver checks that the user may read the donors, and caches what the image's readers need to do so.
func (d *donors) handOver(ctx context.Context, img origin.Image) error {
	j := d.job
	if err := j.Session.AwaitSelection(ctx); err != nil {
		return err
	}
	partial, replaced := j.Session.Partial()
	if partial {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(replaced, cancel)()
		err := d.allow(ctx, img)
		if err == nil {
			return nil
		}
		d.drop(err)
	}
	// Job IDs recur. The plan of an image in use stays, and so does that of a pinned one.
	if !j.inUse() && !j.traits().keepsReusePlan {
		_ = reuse.Save(j.swarm.o.Store, j.ID, nil) // it would be this user's, for this image
	} else if kept := reuse.Load(j.swarm.o.Store, j.ID); kept != nil { // its readers still follow it
		j.Progress.Update(func(s *control.HostState) { s.Reused = kept.Reused() })
	}
	return nil
}

func (d *donors) allow(ctx context.Context, img origin.Image) error {
	j := d.job
	st, q := j.swarm.o.Store, j.Request()
	plan, encoded, _ := d.get()
	if !j.traits().skipsAccessChecks {
		if err := j.Session.Access.MayReadDonors(ctx); err != nil {
			return err
		}
	}
	if err := j.indexes.AdoptDonors(ctx); err != nil {
		return err
	}
	if err := reuse.Save(st, j.ID, encoded); err != nil {
		return err
	}
	if j.Session.Access.Signer != "" {
		_ = reuse.Save(st, j.swarm.Resolver.LastPlanName(q, img), encoded) // only for an outage
	}
	d.mu.Lock()
	d.allowed = true
	d.mu.Unlock()
	j.Progress.Update(func(s *control.HostState) { s.Reused = plan.Reused() })
	return nil
}

// mayRead reports whether the job's user may be sent blob n.
func (d *donors) mayRead(n int) bool {
	j := d.job
	_, _, allowed := d.get()
	return allowed || !j.Session.Plan.IsForReuse(n)
}

// verifyFiles ends the first round. It reports false if the second has begun meanwhile, or the job has no donors.
func (d *donors) verifyFiles(ctx context.Context) (local bool, err error) {
	j := d.job
	if err := j.Session.AwaitSelection(ctx); err != nil {
		return false, err
	}
	partial, replaced := j.Session.Partial()
	if !partial {
		return false, nil
	}
	round, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(replaced, cancel)()
	// Access checks may still need an exact layer, and the mount is waiting for the CPU.
	_, err = j.Until(round, func(s control.HostState) bool { return s.Ready != "" })
	if err == nil {
		err = d.verifyParts(round)
	}
	switch {
	case ctx.Err() != nil:
		return false, context.Cause(ctx)
	case err != nil && replaced.Err() == nil:
		d.drop(err)
	}
	return err == nil, nil
}

func (d *donors) verifyParts(ctx context.Context) error {
	j := d.job
	plan, _, _ := d.get()
	p := j.Session.Plan
	for _, n := range p.Layers {
		if plan.Layer(p.Spec.Blobs[n].BlobRef) == nil {
			if err := j.indexes.VerifyLayer(ctx, n); err != nil {
				return err
			}
		}
	}
	for _, part := range plan.Parts() {
		if err := d.verifySpans(ctx, part); err != nil {
			return err
		}
	}
	return nil
}

// verifySpans checks the spans in a part as they arrive, and has corrupt ones fetched again.
func (d *donors) verifySpans(ctx context.Context, part reuse.Part) error {
	j := d.job
	n := j.Session.Plan.Number(part.Blob.Digest)
	h := j.Session.Blobs[n]
	if h.Verified() {
		return nil
	}
	packed, err := j.Session.Metadata(ctx, j.Session.Plan.Number(part.Index))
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
			if err := j.Session.Reject(ctx, n, span, wrong.Error()); err != nil {
				return err
			}
		}
	}
	return nil
}

// hasFiles reports whether every file of the image can be read from the cache, with or without donors.
func (d *donors) hasFiles() bool {
	j := d.job
	plan, _, allowed := d.get()
	if j.Session.Complete() {
		return true
	}
	if !allowed {
		return false
	}
	p := j.Session.Plan
	incomplete := func(n int) bool { return plan.Layer(p.Spec.Blobs[n].BlobRef) == nil && !j.Session.Blobs[n].Complete() }
	return !slices.ContainsFunc(p.Layers, incomplete) && !slices.ContainsFunc(plan.Parts(), func(part reuse.Part) bool {
		h := j.Session.Blobs[p.Number(part.Blob.Digest)]
		return slices.ContainsFunc(part.Ranges, func(r ztoc.Range) bool { return !h.Have(r) })
	})
}

// awaitSecondRound returns when the exact layers are selected.
func (d *donors) awaitSecondRound(ctx context.Context) error {
	j := d.job
	var keeping <-chan time.Time
	if d.keepsExactLayers() {
		keeping = time.After(startup.Period)
	}
	for check := time.Tick(donorCheck); ; {
		partial, replaced := j.Session.Partial()
		if !partial {
			return nil
		}
		select {
		case <-replaced.Done():
		case <-check:
			if j.traits().Served && !j.Session.HasSelected() {
				d.drop(errors.New("a donor is no longer cached"))
			}
		case <-keeping:
			if len(j.swarm.Node.Members()) > 1 && !j.Session.HeldElsewhere(ctx) {
				j.Session.SelectExact(true)
			}
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// keepsExactLayers reports whether this is the node that completes the layers for later jobs on other nodes, since only
// complete blobs are announced. A seed outside the job does not stay long enough.
func (d *donors) keepsExactLayers() bool {
	j := d.job
	p := j.Session.Plan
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

// forget removes what handOver has cached for the job.
func (d *donors) forget() {
	j := d.job
	if len(j.Session.Plan.Donors) > 0 {
		_ = reuse.Save(j.swarm.o.Store, j.ID, nil) // otherwise it is evicted later
	}
}

// verifyExact is indexer.Set.VerifyLayer for an access check, which needs the whole layer.
func (d *donors) verifyExact(ctx context.Context, n int) error {
	j := d.job
	j.pacer.needed.Store(true)
	j.Session.SelectExact(false)
	return j.indexes.VerifyLayer(ctx, n)
}

// addTo adds the job's reuse plan and the donors' indexes to a lease.
func (d *donors) addTo(leased *control.LeasedImage) {
	j := d.job
	_, encoded, allowed := d.get()
	if !allowed {
		return
	}
	leased.Reuse = encoded
	p := j.Session.Plan
	for _, n := range p.Donors {
		donor := p.Spec.Blobs[n]
		leased.Indexes[donor.Digest] = p.Spec.Blobs[p.Number(donor.Ztoc)].BlobRef
	}
}

// index returns the packed index of a donor that the job's user may read, or nil.
func (d *donors) index(layer ztoc.Digest) []byte {
	j := d.job
	p := j.Session.Plan
	n := p.Number(layer)
	if !slices.Contains(p.Donors, n) || !d.mayRead(n) {
		return nil
	}
	return layerindex.In(j.swarm.o.Store).Get(p.Descriptor(n), layerindex.Content(p.Spec.Blobs[n].Ztoc))
}
