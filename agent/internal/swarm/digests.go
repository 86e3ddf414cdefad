package swarm

import (
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/multisha"
)

// postponesDigests reports whether the job indexes layers without their file digests, which only later versions of the
// image need. That takes a second pass, but shortens the wait for the mount. A member may not live that long, and an
// entry in IndexLocation should not wait for it. The pass keeps its layer open, and so would keep kubelet from freeing
// the space of one of containerd's images. In vector lanes the digests cost too little to postpone.
func (j *Job) postponesDigests() bool {
	sw, q := j.swarm, j.Request()
	return multisha.Lanes() == 1 && !sw.isMember() && sw.o.IndexLocation == nil && !sw.Owner.Unscheduled(q) && q.Ready == control.Mounted
}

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
