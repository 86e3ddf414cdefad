package swarm

import (
	"sync"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/ztoc"
)

// maxSavedMetadata limits the size of Checkpoint.Metadata, in bytes. Checkpoints are saved next to the agent's socket, which is normally on
// a tmpfs, so they use memory.
const maxSavedMetadata = 4 << 20

// A Checkpoint is what a job needs to continue another whose image is in use.
type Checkpoint struct {
	Spec []byte
	// Accepted says that the job fetched its layers itself, so its nodes may read them without another access check.
	Accepted bool
	ForStep  bool     // the image gives way to the job's next step
	AskedBy  []string // the scheduler's jobs that have staged the image
	Path     string   // where programs see the image
	// Metadata is a backup of the metadata blobs of an image that comes from a file or a directory. If the cache loses these blobs,
	// regenerating them may not work: any change to the source files, even to their attributes, results in different blobs.
	Metadata [][]byte
}

// Checkpoint describes a job that has a plan.
func (j *Job) Checkpoint() Checkpoint {
	return Checkpoint{
		Spec: j.Session.Plan.Encoded, Accepted: j.Session.Access.OwnsLayers(), Path: j.Progress.State().Mount, Metadata: j.fileMetadata(),
		ForStep: j.request.getOwner() == ownedByStep, AskedBy: j.request.askingJobs(),
	}
}

// fileMetadata returns the blobs for Checkpoint.Metadata, up to maxSavedMetadata bytes in total. The first blob describes the image.
func (j *Job) fileMetadata() (blobs [][]byte) {
	if j.Request().File() == "" {
		return nil
	}
	room := int64(maxSavedMetadata)
	for n, h := range j.Session.Blobs {
		if j.Session.Plan.IsLayer(n) || j.Session.Plan.IsForReuse(n) || h.Ref.Size > room {
			continue
		}
		if content, err := j.metadata.read(h); err == nil {
			blobs = append(blobs, content)
			room -= h.Ref.Size
		}
	}
	return blobs
}

// savedMetadata keeps the blobs of Checkpoint.Metadata in memory after the first read. This avoids disk I/O while Swarm.mu may be held. It
// also lets later checkpoints include blobs that the disk cache has lost.
type savedMetadata struct {
	blobs sync.Map // ztoc.Digest → []byte
}

func (m *savedMetadata) read(h *blob.Handle) ([]byte, error) {
	if content, ok := m.blobs.Load(h.Ref.Digest); ok {
		return content.([]byte), nil
	}
	content, err := h.Bytes(h.Whole())
	if err == nil && ztoc.DigestOf(content) == h.Ref.Digest {
		m.blobs.Store(h.Ref.Digest, content)
	}
	return content, err
}

func (j *Job) resume(c Checkpoint) {
	j.accepted = c.Accepted
	j.resolution.Remember(c.Metadata)
	j.resolution.Offer(resolve.Replan(c.Spec))
	j.Progress.Update(func(s *control.HostState) { s.Mount = c.Path })
}

// Restore continues a job of the previous agent. It calls adopt before the job runs.
func (sw *Swarm) Restore(id string, q resolve.Request, c Checkpoint, adopt func(*Job)) {
	q.ForStep = c.ForStep
	j := sw.newJob(id, q)
	j.resume(c)
	j.request.addAskingJobs(c.AskedBy)
	adopt(j)
	known, err := sw.History.Find(id)
	j.restored, j.earlier = err == nil && known.State.Done(), known
	close(j.request.claimed)
	j.request.own(ownerOf(q, ""), q)
	sw.mu.Lock()
	defer sw.mu.Unlock()
	sw.start(j, "")
}
