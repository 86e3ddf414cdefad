package swarm

import (
	"errors"
	"fmt"
	"io/fs"
	"strings"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/errtext"
	"github.com/muster-hpc/muster/ztoc"
)

// bytesPerChecksumByte is the ratio of a file's size to the size of its checksums. The checksums take up cache space even if the file
// is never read.
const bytesPerChecksumByte = 1000

// A space is a job's room in the cache.
type space struct {
	job      *Job
	reserved *store.Reservation // set by run
}

// prepareCache repairs the cache, and makes sure that idle images leave room for a new job's metadata.
func (sw *Swarm) prepareCache() error {
	for sw.Owner.AnyIdle() && sw.o.Store.Room() < 0 {
		sw.Owner.RemoveOldestIdle()
	}
	return sw.o.Store.Repair()
}

// freeIdleSpace removes the oldest idle image, and reports whether there was one.
func (sw *Swarm) freeIdleSpace() bool {
	freed := sw.Owner.RemoveOldestIdle()
	// A cache that was full refuses writes for some seconds. Repair ends that back-off. If Repair fails, the next write reports why.
	_ = sw.o.Store.Repair()
	return freed
}

// reserve checks that the whole image fits into the cache, and protects the image from eviction until the job ends. A reservation can keep
// other jobs from starting, so space is reserved only once a local user needs the image. Nothing is reserved if the user's own process
// mounts the image and fetches data only on demand.
func (s *space) reserve() error {
	j := s.job
	p, st := j.Session.Plan, j.swarm.o.Store
	// Reserve nothing if the job fetches only parts of the image on demand, because the image's size does not predict how much the job
	// reads.
	if j.traits().PartlyRead && j.pacer.schedule().OnDemand {
		if p.Size/bytesPerChecksumByte > st.Quota()/2 {
			return fmt.Errorf("the checksums of its %d bytes would take more than half of the cache on node %s: %w; "+
				"share only the subdirectories that the job needs", p.Size, j.swarm.o.Name, store.ErrNoSpace)
		}
		return nil
	}
	if p.Size > st.Quota() { // it would evict its own pieces forever
		return fmt.Errorf("image %s: its layers have %d bytes, but the cache %s on node %s has room for %d: %w; "+
			"raise store.quota, or use 'muster run', which needs less",
			p.Spec.Image, p.Size, st.Dir(), j.swarm.o.Name, st.Quota(), store.ErrNoSpace)
	}
	t := j.traits()
	if s.reserved != nil || !j.Claimed() || t.Mounts && !j.Held() || !t.reservesSpace || t.Leased && j.pacer.schedule().OnDemand {
		return nil
	}
	var blobs []ztoc.BlobRef
	for n, b := range p.Spec.Blobs {
		if !p.IsForReuse(n) {
			blobs = append(blobs, b.BlobRef)
		}
	}
	var err error
	s.reserved, err = st.Reserve(blobs)
	// Remove idle images until the reservation fits. When there is nothing left to remove, try once more, because another job may just have
	// freed space.
	for freed := true; freed && errors.Is(err, store.ErrNoSpace); {
		freed = j.swarm.freeIdleSpace()
		s.reserved, err = st.Reserve(blobs)
	}
	// A layer without seek points needs as much again for its seekable blob.
	for idle := j.swarm.Owner; idle.AnyIdle() && !idle.HasIdle(j.Request().UID, p.Digests) && st.Room() < p.Size; {
		j.swarm.freeIdleSpace()
	}
	if j.inUse() { // it is running already
		return nil
	}
	if err != nil {
		return err
	}
	return s.admitPrestage(blobs)
}

// admitPrestage keeps an image that nobody has asked for yet from filling a disk whose limit makes kubelet evict pods.
func (s *space) admitPrestage(blobs []ztoc.BlobRef) error {
	o := s.job.swarm.o
	if !s.job.traits().needsPrestageRoom || o.PrestageRoom == nil {
		return nil
	}
	var missing int64
	for _, b := range blobs {
		missing += b.Size - o.Store.Present(b)
	}
	return o.PrestageRoom(missing)
}

// releaseUnused ends the reservation of a job that has failed, or has only filled the cache. That of a lease ends
// with the job.
func (s *space) releaseUnused() {
	if !s.job.hasReaders() {
		s.reserved.Release()
	}
}

// explain gives an error of the cache the exit code of ErrNoSpace, and a remedy unless it has one. Other
// errors are returned as they are.
func (s *space) explain(err error) error {
	j := s.job
	dir, node := j.swarm.o.Store.Dir(), j.swarm.o.Name
	_, remedy := errtext.Split(err.Error())
	switch full := errors.Is(err, store.ErrNoSpace); {
	case errors.As(err, new(*store.FullError)):
		return fmt.Errorf("%w; submit the job again when others have ended, or ask an administrator to raise store.quota", err)
	case full && remedy != "":
		return err
	case full || errors.Is(err, fetch.ErrNotKept):
		j.swarm.Log.Warn("the cache is full", "job", j.ID, "cause", err)
		return fmt.Errorf("%w %s: its disk or its quota is full; ask an administrator to free space on node %s", store.ErrNoSpace, dir, node)
	case errors.Is(err, fs.ErrNotExist) && strings.Contains(err.Error(), dir):
		j.swarm.Log.Warn("the cache was deleted during staging", "job", j.ID, "cause", err)
		return fmt.Errorf("%w %s: it was deleted on node %s while the image was being staged; try again", store.ErrNoSpace, dir, node)
	}
	return err
}

func (s *space) release() { s.reserved.Release() }
