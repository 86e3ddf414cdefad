package swarm

import (
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
)

// digestLater computes the file digests of the layers that this node has indexed, once staging has ended. It goes on
// after the job, since many are shorter than that takes. The digests only save transfers, so failing is no error.
func (j *Job) digestLater(img origin.Image) {
	sw := j.swarm
	sw.Go(func() {
		if await.Chan(sw.ctx, j.finished) != nil {
			return
		}
		sw.digesting.Lock()
		defer sw.digesting.Unlock()
		for _, l := range img.Layers {
			if !j.indexes.Built(l.Digest) {
				continue
			}
			if err := sw.Indexer.Digest(sw.ctx, l, sw.Tasks.pace); err != nil {
				sw.Log.Debug("cannot compute file digests", "job", j.ID, "layer", l.Digest, "cause", err)
			} else {
				sw.Node.AnnounceSoon()
			}
		}
	})
}
