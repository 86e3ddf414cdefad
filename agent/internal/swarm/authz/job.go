package authz

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// retryChallenge is how long a job's denial is remembered. A passed challenge lasts for the job.
const retryChallenge = 10 * time.Second

// firstBytesPoll is how often awaitFirstBytes checks a blob.
const firstBytesPoll = 10 * time.Millisecond

// A Job is the authorization state of one staging operation. Blobs are numbered as in its spec.
type Job struct {
	Signer string // of the spec; empty unless the signature is valid

	z          *Authorizer
	ctx        context.Context
	spec       *planner.JobSpec
	client     func() Client
	public     bool // the signer resolved the image anonymously
	accepted   bool
	leases     []*Lease
	foreign    []bool   // see foreignIndex
	subjects   sync.Map // digest → number of the blob whose access rule applies to it
	challenges memo.Flight[int, bool]
}

// NewJob prepares a job's leases. accepted is an earlier attempt's OwnsLayers; its credentials may be gone.
// client returns a reader of the registry itself, never of a peer's cache.
func (z *Authorizer) NewJob(
	ctx context.Context, spec *planner.JobSpec, blobs []*blob.Handle, accepted bool, client func() Client,
) *Job {
	j, registry := &Job{z: z, ctx: ctx, spec: spec, client: client, accepted: accepted}, RegistryOf(spec.Image)
	j.Signer, j.public = z.SignerOf(spec)
	for n, h := range blobs {
		j.leases = append(j.leases, &Lease{z: z, blob: h, registry: registry})
		j.foreign = append(j.foreign, !accepted && z.foreignIndex(registry, h.Ref))
		j.Attach(h.Ref.Digest, n)
	}
	return j
}

// Begin registers the job's leases. generated has the blobs that this node made for the job. Call Flush next.
func (j *Job) Begin(generated map[ztoc.Digest][]byte) {
	for n, l := range j.leases {
		own := generated[l.blob.Ref.Digest] != nil
		if j.isLayer(n) && !own && !j.accepted {
			l.register(l.prepare)
		} else {
			l.register(func(shared bool) bool { return !shared && (own || l.blob.Present() == 0) })
		}
	}
}

// End unregisters the leases.
func (j *Job) End() {
	for _, l := range j.leases {
		l.End()
	}
}

// Close waits for running challenges.
func (j *Job) Close() { j.challenges.Close() }

// Attach makes a blob, such as a layer index, readable by those who may read blob n.
func (j *Job) Attach(d ztoc.Digest, n int) { j.subjects.LoadOrStore(d, n) }

// Verified records that blob n matched its digest.
func (j *Job) Verified(n int) { j.leases[n].Verified() }

// Publish marks the blobs of a public image as public. All must have been verified, except donors, which it leaves out.
func (j *Job) Publish() {
	for n, l := range j.leases {
		if j.public && !j.spec.IsDonor(n) {
			l.Publish()
		}
	}
}

// OwnsLayers reports whether this job fetched all cached bytes of its layers.
func (j *Job) OwnsLayers() bool {
	for n := range j.leases {
		if j.isLayer(n) && !j.owns(n) {
			return false
		}
	}
	return true
}

func (j *Job) isLayer(n int) bool { return j.spec.Blobs[n].Kind == planner.Layer }

func (j *Job) owns(n int) bool { return j.accepted || j.leases[n].sole.Load() }

// mayServe decides about a node of the job. An error means that the registry could not be asked.
func (j *Job) mayServe(ctx context.Context, to peer.Asker, b ztoc.BlobRef) (bool, error) {
	subject, ok := j.subjects.Load(b.Digest)
	if !ok {
		return false, nil
	}
	n := subject.(int)
	l := j.leases[n]
	signed := j.Signer != "" && j.Signer != to.Name && (!j.isLayer(n) || j.z.sources.has(l.blob.Ref, l.registry))
	if allowed := signed || j.owns(n) || j.z.IsPublic(l.blob.Ref.Digest); allowed || !j.isLayer(n) {
		return allowed, nil
	}
	if to.Priority == ztoc.Prefetch && l.blob.Present() == 0 && j.z.sources.has(l.blob.Ref, l.registry) {
		if j.z.CheckToken(to.Name, to.Grant, b) == nil {
			return true, nil
		}
		j.awaitFirstBytes(ctx, l.blob)
	}
	return j.passes(ctx, n)
}

// awaitFirstBytes gives a download that has just begun time to deliver something to sample. A challenge of an empty blob fails, and
// the child that has caused it would exclude this node and turn to the registry.
func (j *Job) awaitFirstBytes(ctx context.Context, h *blob.Handle) {
	ctx, cancel := context.WithTimeout(ctx, j.z.node.Timeout)
	defer cancel()
	for h.Present() == 0 && ctx.Err() == nil && j.ctx.Err() == nil {
		_ = await.Sleep(ctx, firstBytesPoll)
	}
}

// passes makes a quick challenge. An error means that it was not decided.
func (j *Job) passes(ctx context.Context, n int) (bool, error) {
	return j.challenges.Do(ctx, n, func() (bool, time.Duration, error) {
		ctx, cancel := context.WithTimeout(j.ctx, j.z.node.Timeout)
		defer cancel()
		err := j.leases[n].challenge(ctx, j.client())
		if err == nil {
			return true, memo.Forever, nil
		}
		j.z.node.Log.Info("access check failed", "job", j.spec.Job, "layer", j.spec.Blobs[n].Digest, "cause", err)
		if denies(err) {
			return false, retryChallenge, nil
		}
		return false, 0, err
	})
}

// MayRead decides whether the job's user may read all its layers. A layer that was cached from another registry must
// be complete before the challenge; verify waits for that. The last challenge waits for the registry as long as the
// job's client does.
func (j *Job) MayRead(ctx context.Context, uid uint32, verify func(ctx context.Context, n int) error) error {
	for n, l := range j.leases {
		covered := func() bool { return j.owns(n) || j.z.covers(l.registry, l.blob.Ref) }
		passes := func() bool {
			ok, _ := j.passes(ctx, n) // otherwise the challenge below decides
			return ok
		}
		if !j.isLayer(n) || j.spec.IsDonor(n) || !j.foreign[n] && (covered() || passes()) {
			continue
		}
		if err := verify(ctx, n); err != nil {
			return err
		}
		if covered() {
			continue
		}
		if err := l.challenge(ctx, j.client()); err != nil {
			return j.failure(uid, n, err)
		}
	}
	return nil
}

// MayReadDonors is MayRead for the donors. The job can do without them, so none is waited for or challenged at length.
func (j *Job) MayReadDonors(ctx context.Context) error {
	for n, l := range j.leases {
		if !j.spec.IsDonor(n) || j.z.covers(l.registry, l.blob.Ref) || j.owns(n) && !j.foreign[n] {
			continue
		}
		if ok, err := j.passes(ctx, n); !ok {
			return errors.Join(fmt.Errorf("layer %s was cached from another registry", l.blob.Ref.Digest), err)
		}
	}
	return nil
}

// failure describes a failed challenge to the job's user.
func (j *Job) failure(uid uint32, n int, err error) error {
	d, node := j.leases[n].blob.Ref.Digest, j.z.node
	if !Refused(err) {
		node.Log.Warn("cannot check access to a cached layer", "job", j.spec.Job, "layer", d, "cause", err)
		if !errors.As(err, new(*origin.Error)) {
			err = &origin.Error{Message: "cannot check access to layer " + string(d), Err: origin.ErrUnreachable}
		}
		return origin.Explain(j.spec.Image, err)
	}
	node.Log.Audit("refused", "job", j.spec.Job, "image", j.spec.Image, "uid", uid, "layer", d, "cause", err.Error())
	return control.Errorf(control.CodeUnauthorized,
		"image %s: the registry failed to return samples of layer %s, which node %s has cached for another image; "+
			"check that you can pull the image, or push it again", j.spec.Image, d, node.Name)
}
