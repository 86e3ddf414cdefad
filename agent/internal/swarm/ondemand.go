package swarm

import (
	"context"
	"os"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/panics"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/ztoc"
)

// onDemand reports whether a plan's layers move only where they are read. That holds for a SIF or squashfs among members: the
// file stays available, and a copy would be at the job's expense. A member may look at the file, since it runs as its user.
// It also holds for a single node's lease of a file or a directory, whose download would spare no other node a read.
func (j *Job) onDemand(p *resolve.Plan) bool {
	q := j.Request()
	if q.Leased && len(p.Nodes) == 1 {
		isHashed := func(d ztoc.Digest) bool { return !d.IsIdentity() }
		return q.File() != "" && p.Size > 0 && len(p.Donors) == 0 && !slices.ContainsFunc(p.Digests, isHashed)
	}
	if !j.swarm.isMember() || len(p.Layers) != 1 || j.Claimed() && q.Ready != control.Mounted {
		return false
	}
	info, err := os.Stat(q.File())
	layer := p.Spec.Blobs[p.Layers[0]]
	return err == nil && info.Mode().IsRegular() && layer.Digest.IsIdentity() && layer.Ztoc != "" && len(p.Donors) == 0
}

// awaitFullDownload gets only the metadata of an image that is read on demand, and returns when a request needs all of it.
func (j *Job) awaitFullDownload(ctx context.Context) error {
	onDemand, replaced := j.Session.OnDemand()
	if !onDemand {
		return nil
	}
	during, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(replaced, cancel)()
	g, running := panics.WithContext(during)
	g.Go(func() error { return j.pacer.download(running) })
	g.Go(func() error {
		_, err := j.Until(running, func(control.HostState) bool { return j.Claimed() && j.Request().Ready != control.Mounted })
		if err == nil {
			j.Session.SelectExact(false)
		}
		return err
	})
	err := g.Wait()
	if replaced.Err() != nil {
		return nil
	}
	return err
}
