package containerd

import (
	"context"
	"fmt"
	"time"

	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/swarm"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/snapshotter"
)

// resumeTimeout is how long a container waits for a download to resume.
const resumeTimeout = 10 * time.Second

// checkResumable keeps a container from starting on an incomplete image that the registry refuses. It would run with read
// errors, and kubelet would never pull again. A registry that is only slow or down does not stop it.
func (c images) checkResumable(ctx context.Context, j *swarm.Job) error {
	q, received := j.Request(), j.Progress.State().Bytes
	tree := snapshotter.Tree{Image: q.Image, Layers: q.Layers}
	f := c.findRefusal(tree)
	untried := q.Pulled && q.Secret == nil && received.Origin+received.Peer == 0 // a reboot may have lost its credentials
	if f == nil && !untried || j.HasFiles() {
		return nil
	}
	layers := c.pins.get(q.Image).image.Lowest(q.Layers)
	before := c.missingBytes(layers)
	if f != nil && mayRetry(f.refused) {
		c.retry(f.refused, f.refused.Request().Secret)
	}
	for began := time.Now(); time.Since(began) < resumeTimeout; {
		if missing := c.missingBytes(layers); missing == 0 || missing < before {
			return nil
		}
		if err := await.Sleep(ctx, blob.PollInterval); err != nil {
			return err
		}
	}
	if f == nil {
		f = c.findRefusal(tree)
	}
	if f != nil {
		return fmt.Errorf("it has to be pulled again, since %w", f.cause)
	}
	return nil
}

func (c images) findRefusal(t snapshotter.Tree) *fault {
	for j, layer := range c.stalledJobs(c.pins.get(t.Image)) {
		if f := refusalOf(j, layer); f != nil && f.affects(t) {
			return f
		}
	}
	return nil
}

func (c images) missingBytes(img origin.Image) (n int64) {
	for _, l := range img.Layers {
		n += l.Size - c.Store.Present(l.Ref())
	}
	return n
}
