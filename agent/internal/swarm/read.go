package swarm

import (
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/panics"
	"github.com/muster-hpc/muster/ztoc"
)

// Read serves another process's cache miss, or takes its report of corrupt data.
func (j *Job) Read(ctx context.Context, c control.Caller, q control.ReadRequest, send func([]byte) error) error {
	if !c.Root() && c.UID != j.Request().UID {
		return fmt.Errorf("%w: job %s is another user's", control.ErrRefused, q.Job)
	}
	err := j.resolution.Wait(ctx)
	if err == nil && !c.Root() { // mounts read as root, and were authorized when they were made
		err = j.authorize(ctx)
	}
	if err != nil {
		return err
	}
	if q.Index {
		return j.sendIndex(ctx, q.Blob.Digest, send)
	}
	n, err := j.blobNumber(q.Blob.Digest, q.Range)
	if err != nil {
		return err
	}
	if !c.Root() && !j.donors.mayRead(n) {
		return fmt.Errorf("%w: blob %s is not part of the image", control.ErrRefused, q.Blob.Digest)
	}
	if q.Wrong != "" {
		return j.Session.Reject(ctx, n, q.Range, q.Wrong)
	}
	j.pacer.noteMiss(q.Blob.Digest, q.Ahead)
	return j.Session.Read(ctx, n, q.Range, q.Ahead, send)
}

// blobNumber returns the position in the job's plan of the blob that has a range.
func (j *Job) blobNumber(d ztoc.Digest, r ztoc.Range) (int, error) {
	n := j.Session.Plan.Number(d)
	if n < 0 || r.Start < 0 || r.End < r.Start || r.End > j.Session.Blobs[n].Ref.Size {
		return 0, control.Errorf(control.CodeOther, "blob %s %v is not part of job %s", d, r, j.ID)
	}
	return n, nil
}

// indexChunk is how much of an index one message carries.
const indexChunk = 256 << 10

// sendIndex sends the packed index of one of the job's layers.
func (j *Job) sendIndex(ctx context.Context, layer ztoc.Digest, send func([]byte) error) error {
	img, err := j.LoadImage(ctx)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(img.Layers, func(l origin.Descriptor) bool { return l.Digest == layer })
	packed := j.donors.index(layer)
	if i >= 0 {
		packed = layerindex.In(j.swarm.o.Store).Get(img.Layers[i], layerindex.Trusted, layerindex.Job(j.ID))
	} else if packed == nil {
		return control.Errorf(control.CodeOther, "layer %s is not part of job %s", layer, j.ID)
	}
	for chunk := range slices.Chunk(packed, indexChunk) {
		if err := send(chunk); err != nil {
			return err
		}
	}
	return nil
}

// Blobs is the fetch.Origin of an image that is served in the same process as its job.
type Blobs struct{ Job *Job }

// Blob implements fetch.Origin.
func (b Blobs) Blob(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
	n, err := b.Job.blobNumber(d, r)
	if err != nil {
		return nil, err
	}
	body, w := io.Pipe()
	go func() {
		var err error
		defer func() { w.CloseWithError(err) }()
		defer panics.Recover(&err)
		err = b.Job.Session.Read(ctx, n, r, fetch.Priority(ctx) == ztoc.Prefetch, func(p []byte) error {
			_, err := w.Write(p)
			return err
		})
	}()
	return body, nil
}

// Reject implements fetch.Rejecter.
func (b Blobs) Reject(d ztoc.Digest, r ztoc.Range, cause error) {
	n, err := b.Job.blobNumber(d, r)
	if err == nil {
		_ = b.Job.Session.Reject(b.Job.ctx, n, r, cause.Error()) // the next read reports what is still wrong
	}
}

// Temporary is always false: the job has already retried for as long as it may.
func (Blobs) Temporary(error) bool { return false }
