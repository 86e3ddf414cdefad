package swarm

import (
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
)

// prestageJob names the requests that only fill the cache.
const prestageJob = "prestage"

// Prestage starts a job that caches an image on this node, and then ends by itself.
func (sw *Swarm) Prestage(ref origin.Reference, secret map[string]string) (*Job, error) {
	if len(secret) > 0 {
		sw.prestaged.Put(ref.Name(), secret, memo.Forever)
	}
	j, err := sw.Begin(resolve.Request{
		Job: prestageJob, Image: ref.String(), Hosts: []peer.Host{sw.Node.Self()}, Ready: control.Complete, NoMount: true, Secret: secret,
	})
	if err != nil {
		return nil, err
	}
	sw.Go(func() {
		if await.Chan(sw.ctx, j.finished) == nil && j.Progress.State().Phase == control.PhaseDone {
			_ = sw.End(j)
		}
	})
	return j, nil
}
