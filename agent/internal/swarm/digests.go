package swarm

import (
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
)

// postponesDigests reports whether the job indexes layers without their file digests, which only later versions of the
// image need. That takes a second pass, but shortens the wait for the mount. A member may not live that long.
func (j *Job) postponesDigests() bool {
	return !j.swarm.isMember() && j.Request().Ready == control.Mounted
}

// digestLater computes the missing file digests of the layers that this node has indexed, once staging has ended. It
// goes on after the job, since many are shorter than that takes.
func (j *Job) digestLater(img origin.Image) {
	sw := j.swarm
	sw.Go(func() {
		if await.Chan(sw.ctx, j.finished) != nil {
			return
		}
		for _, l := range img.Layers {
			if j.indexes.Built(l.Digest) && layerindex.Digested(l) {
				j.digest(l)
			}
		}
	})
}

// digest computes the file digests of a layer unless they are cached. They only save transfers, so failing is no error.
func (j *Job) digest(l origin.Descriptor) {
	sw := j.swarm
	if err := sw.Resolver.IndexCached(sw.ctx, l); err != nil {
		sw.Log.Debug("cannot compute file digests", "job", j.ID, "layer", l.Digest, "cause", err)
		return
	}
	sw.Node.AnnounceSoon()
}
