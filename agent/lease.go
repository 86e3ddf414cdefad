package agent

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// indexChunk is how much of an index one message carries.
const indexChunk = 256 << 10

// Lease implements control.Lessor. The job ends with the call, so a client that is killed leaves nothing behind.
func (a *Agent) Lease(ctx context.Context, c control.Caller, q control.StageRequest, send func(control.LeaseEvent) error) error {
	q.UID, q.Here, q.NoMount, q.Announce, q.Ready = -1, true, true, false, control.Mounted
	q.Revision = "lease " + q.Revision // never the job of a hook, whose mount must outlast the lease
	request, err := a.requestOf(ctx, c, q)
	if err != nil {
		a.log.Audit("refused", "image", q.Image, "caller", c.String(), "cause", err.Error())
		return err
	}
	request.Leased = true
	a.log.Audit("stage-asked", "job", request.Job, "image", request.Image, "uid", request.UID, "caller", c.String(), "hosts", len(request.Hosts))
	j, err := a.begin(request)
	if err != nil {
		return err
	}
	err = j.lend(ctx, send)
	if a.ctx.Err() != nil {
		return control.Errorf(control.CodeNoAgent, "%v", errStopped)
	}
	err = errors.Join(err, a.end(j))
	// This node may have started the job on nodes that have no task, or none any more. In a large job it expires there.
	if len(request.Hosts) <= cluster.TreeAbove {
		unheld := unstageRequest{Job: j.id, UID: int64(request.UID), Unclaimed: true}
		a.work.Go(func() { a.unstageAt(a.ctx, a.node.Others(request.Hosts), unheld, a.o.Ask) })
	}
	return err
}

// expireUnlessLeased ends a job that another node's lease has started, unless this node takes one in time.
func (j *job) expireUnlessLeased() {
	if await.Sleep(j.ctx, j.request().Limit()) == nil {
		j.a.drop(j)
	}
}

// lend reports the job's progress and then its image. It returns when ctx or the job ends.
func (j *job) lend(ctx context.Context, send func(control.LeaseEvent) error) error {
	state, err := j.reportProgress(ctx, send)
	if err != nil {
		return err
	}
	if state.Phase == control.PhaseFailed {
		return &control.Error{Text: state.Error, Code: state.Code}
	}
	leased, err := j.leasedImage(ctx)
	if err != nil {
		return err
	}
	if err := send(control.LeaseEvent{Job: j.id, Image: leased}); err != nil {
		return err
	}
	// A job that is ready fails only in confirmIndexes.
	state, err = j.until(ctx, func(s control.HostState) bool { return s.Phase == control.PhaseFailed })
	if err != nil {
		return err
	}
	return errors.Join(send(control.LeaseEvent{Job: j.id, Revoked: true}), &control.Error{Text: state.Error, Code: state.Code})
}

// reportProgress returns when the job is ready or has failed. It sends at least one event.
func (j *job) reportProgress(ctx context.Context, send func(control.LeaseEvent) error) (control.HostState, error) {
	for {
		s := j.progress.State()
		if err := send(control.LeaseEvent{Job: j.id, Total: s.Total, Present: s.Present}); err != nil || s.Done() {
			return s, err
		}
		poll, cancel := context.WithTimeout(ctx, stateEvery)
		_, _ = j.until(poll, control.HostState.Done)
		cancel()
		if err := cmp.Or(context.Cause(ctx), context.Cause(j.ctx)); err != nil {
			return s, err
		}
	}
}

func (j *job) leasedImage(ctx context.Context) (*control.LeasedImage, error) {
	img, err := j.loadImage(ctx)
	if err != nil {
		return nil, err
	}
	st := j.a.o.Store
	leased := &control.LeasedImage{Indexes: map[ztoc.Digest]ztoc.BlobRef{}, Profile: image.ProfileOf(st, img, j.id)}
	for _, l := range img.Layers {
		if index, ok := layerindex.In(st).Stat(l, layerindex.Trusted, layerindex.Job(j.id)); ok {
			leased.Indexes[l.Digest] = index
		}
	}
	j.lendDonors(leased)
	leased.Resolved, err = image.EncodeImage(img)
	return leased, err
}

// sendIndex sends the packed index of one of the job's layers.
func (j *job) sendIndex(ctx context.Context, layer ztoc.Digest, send func([]byte) error) error {
	img, err := j.loadImage(ctx)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(img.Layers, func(l origin.Descriptor) bool { return l.Digest == layer })
	packed := j.donorIndex(layer)
	if i >= 0 {
		packed = layerindex.In(j.a.o.Store).Get(img.Layers[i], layerindex.Trusted, layerindex.Job(j.id))
	} else if packed == nil {
		return control.Errorf(control.CodeOther, "layer %s is not part of job %s", layer, j.id)
	}
	for chunk := range slices.Chunk(packed, indexChunk) {
		if err := send(chunk); err != nil {
			return err
		}
	}
	return nil
}
