package swarm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/errtext"
	"github.com/muster-hpc/muster/ztoc"
)

// bytesPerChecksumByte is the ratio of a file's size to the size of its checksums. The checksums take up cache space even if the file
// is never read.
const bytesPerChecksumByte = 1000

// metadataAllowance is what the indexes and the metadata of a small image may take.
const metadataAllowance = 1 << 20

// A space is a job's room in the cache.
type space struct {
	job       *Job
	reserving await.Mutex
	reserved  *store.Reservation // set by run
	size      atomic.Int64       // of the image, while it is reserved

	stopStaging context.CancelCauseFunc // set by run

	evictingTook time.Duration // in evictUserCaches; guarded by reserving
}

// prepare repairs the cache, and makes sure that unused images leave room for the job's metadata.
func (s *space) prepare() error {
	sw := s.job.swarm
	for sw.Owner.AnyIdle() && sw.o.Store.Room() < 0 {
		sw.Owner.RemoveOldestIdle()
	}
	s.reclaimWhileFull()
	return sw.o.Store.Repair()
}

// yielding lists the jobs whose end may make room for this one.
func (s *space) yielding() []*Job {
	j := s.job
	if !j.Owned() || j.inUse() {
		return nil
	}
	return slices.DeleteFunc(j.swarm.yielding(j.Request()), func(other *Job) bool {
		own, _ := j.resolved()
		theirs, _ := other.resolved()
		mayBeSame := own == "" && other.Request().Image == j.Request().Image
		return theirs == "" || theirs == own || mayBeSame
	})
}

// reclaimWhileFull covers what a reservation does not: metadata, and a disk that is full before the quota is.
func (s *space) reclaimWhileFull() {
	sw := s.job.swarm
	for freed := true; freed && len(s.yielding()) > 0 && sw.o.Store.Room() < unmountedSize(s.yielding()); {
		candidates := s.yielding()
		if sw.o.Store.Room() >= 0 {
			candidates = slices.DeleteFunc(candidates, (*Job).inUse)
		}
		freed = sw.freeIdleSpace() || sw.reclaim(candidates, "job "+s.job.Request().Job)
	}
}

// unmountedSize adds up the images that were staged without a mount. They are not reserved, but a full disk cannot evict their open blobs.
func unmountedSize(jobs []*Job) (total int64) {
	for _, j := range jobs {
		if s := j.Progress.State(); s.Mount == "" && j.space.size.Load() == 0 {
			total += s.Total
		}
	}
	return total
}

// reclaimFor ends one job after Reserve has failed with err, and reports whether it did. It ends none if all would not be enough.
func (s *space) reclaimFor(err error) bool {
	j := s.job
	candidates := slices.DeleteFunc(s.yielding(), func(other *Job) bool { return !other.inUse() && other.space.size.Load() == 0 })
	var most int64
	for _, other := range candidates {
		most += 2*other.Progress.State().Total + metadataAllowance // seekable blobs can double it
	}
	if full, ok := errors.AsType[*store.FullError](err); ok && full.Taken+full.Need-most > full.Quota {
		return false
	}
	hasStep := slices.ContainsFunc(candidates, func(other *Job) bool { return other.request.getOwner() == ownedByStep })
	for began := time.Now(); ; time.Sleep(stepExitWait / 10) {
		freed := j.swarm.reclaim(candidates, "job "+j.Request().Job)
		if freed || !hasStep || time.Since(began) > stepExitWait {
			_ = j.swarm.o.Store.Repair() // as in freeIdleSpace
			return freed
		}
	}
}

// isVital reports whether a scheduler's job fails without this space. A command can fall back on its own cache if its node has a route
// to the registry, and nobody waits for a stage from outside jobs.
func (s *space) isVital() bool {
	q := s.job.Request()
	isOutsideJobs := q.StagedOn != "" && q.Within == ""
	sw := s.job.swarm
	isStrandedInJob := !sw.Node.Seed(sw.o.Name) && !hasDefaultName(q)
	canFallBack := q.Leased && !isStrandedInJob
	return !canFallBack && !isOutsideJobs && !s.job.traits().needsPrestageRoom
}

// growFor raises the default quota after Reserve has failed with err, and reports whether it did.
func (s *space) growFor(err error, grow func(size, taken int64) bool) bool {
	full, isQuota := errors.AsType[*store.FullError](err)
	return isQuota && s.isVital() && grow(full.Need, full.Taken)
}

// growBeyondDisk is growFor regardless of the free space, because lazy starts may never fill their reservations. checkDisk then tells
// whether an awaited download fits, except for one with donors.
func (s *space) growBeyondDisk(err error) bool {
	isUnchecked := s.awaitsDownload() && len(s.job.Session.Plan.Donors) > 0
	return !isUnchecked && s.growFor(err, s.job.swarm.o.Store.GrowAsOnEmptyDisk)
}

// awaitOwnCommand reports whether a command of the same job has released its image, which it does just after it has exited.
func (s *space) awaitOwnCommand() bool {
	q := s.job.Request()
	commands := slices.DeleteFunc(s.job.swarm.JobsOf(q.Job, int64(q.UID)), func(j *Job) bool { return !j.traits().Leased || j.space.size.Load() == 0 })
	for began := time.Now(); len(commands) > 0 && time.Since(began) < stepExitWait; time.Sleep(stepExitWait / 10) {
		if slices.ContainsFunc(commands, func(j *Job) bool { return j.space.size.Load() == 0 }) {
			return true
		}
	}
	return false
}

// unreserveOutsideJobs lets a scheduler's job evict the images of commands that run outside any job or have outlived their own,
// and reports whether there were any.
// They go on, with their own caches and the registry. None loses its reservation if all would not be enough for err.
func (s *space) unreserveOutsideJobs(err error) bool {
	full, isQuota := errors.AsType[*store.FullError](err)
	q := s.job.Request()
	isOfTask := q.Here && !hasDefaultName(q)
	isInJob := isOfTask || q.Within != ""
	if !isQuota || !isInJob || s.job.ctx.Err() != nil {
		return false
	}
	var most int64
	var chosen []*Job
	jobs := s.job.swarm.Jobs()
	slices.SortFunc(jobs, func(a, b *Job) int { return cmp.Compare(b.space.size.Load(), a.space.size.Load()) }) // to displace few
	for _, other := range jobs {
		size := other.space.size.Load()
		if !other.traits().Leased || size == 0 {
			continue
		}
		if !hasDefaultName(other.Request()) && !other.hasOutlivedItsJob(s.job.ctx) {
			continue
		}
		most, chosen = most+size+metadataAllowance, append(chosen, other)
		if full.Taken+full.Need-most <= full.Quota {
			var all sync.WaitGroup
			for _, j := range chosen { // all at once, because their commands soon ask again
				all.Go(j.space.giveUp)
			}
			all.Wait()
			return true
		}
	}
	return false
}

// giveUp ends the reservation of a lease. An unfinished download would go on filling the cache, so it ends too.
func (s *space) giveUp() {
	if state := s.job.Progress.State(); !state.Done() || state.Present < state.Total {
		s.job.cancel(errDisplaced)
		_ = s.job.swarm.End(s.job) // the lease ends it too
	}
	s.release()
}

var errDisplaced = fmt.Errorf("%w: %w of the agent, where a job needs its space; try again later, or inside a job", errUnstaged, store.ErrNoSpace)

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
	s.reserving.Lock()
	defer s.reserving.Unlock()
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
	blobs := s.blobs()
	s.evictUserCaches(blobs)
	switch {
	case s.isVital() && s.awaitsDownload():
		st.GrowFor(p.Size, 0)
	case s.isVital():
		st.GrowAsOnEmptyDisk(p.Size, 0)
	}
	if err := j.swarm.checkQuota(j, p); err != nil {
		return err
	}
	t := j.traits()
	awaitsOwner, keepsNoCopy := t.Mounts && !j.Owned(), t.Leased && j.pacer.schedule().OnDemand
	if s.reserved != nil || !j.Claimed() || !t.reservesSpace || awaitsOwner || keepsNoCopy {
		return nil
	}
	var err error
	s.reserved, err = st.Reserve(blobs)
	// Remove unused images until the reservation fits. When there is nothing left to remove, try once more, because another job may just have
	// freed space.
	for freed := true; freed && errors.Is(err, store.ErrNoSpace); {
		freed = j.swarm.freeIdleSpace() || s.reclaimFor(err) || s.awaitOwnCommand() || s.growFor(err, st.GrowFor) || s.unreserveOutsideJobs(err) ||
			s.growBeyondDisk(err)
		s.evictUserCaches(blobs)
		s.reserved, err = st.Reserve(blobs)
	}
	if err == nil {
		s.size.Store(p.Size)
		s.reclaimWhileFull()
	}
	if err == nil && t.Member { // its job may be killed during the download
		st.UnlinkExcess(blobs)
		if !j.pacer.schedule().OnDemand {
			st.AllocateUnlinked(blobs...)
		}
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
	if s.awaitsDownload() { // other jobs start first; see indexAndDeliver
		err = s.checkDisk()
	}
	return cmp.Or(err, s.admitPrestage(blobs))
}

// awaitsDownload reports whether the job cannot start before most of its image is cached.
func (s *space) awaitsDownload() bool {
	q, p := s.job.Request(), s.job.Session.Plan
	isWarmOnlyWhenComplete := q.Ready == control.Warm && !p.Spec.KnowsFirst()
	copiesLayers := q.ForCopy && q.Exact // without Exact, the caller only asks what a name means
	return q.Ready == control.Complete || copiesLayers || isWarmOnlyWhenComplete || p.LargestUnindexed() >= 0
}

// blobs returns what the job reserves.
func (s *space) blobs() (blobs []ztoc.BlobRef) {
	p := s.job.Session.Plan
	for n, b := range p.Spec.Blobs {
		if !p.IsForReuse(n) {
			blobs = append(blobs, b.BlobRef)
		}
	}
	return blobs
}

// checkDisk fails if the download of a reserved image can only fill the disk, to which other jobs write too.
func (s *space) checkDisk() error {
	j := s.job
	if s.size.Load() == 0 || j.traits().Member { // a user's store has its own check
		return nil
	}
	downloadsAll := !j.pacer.schedule().OnDemand && len(j.Session.Plan.Donors) == 0
	if err := j.swarm.downloads.add(j, downloadsAll); err != nil {
		return s.withRemedy(err)
	}
	return nil
}

// withRemedy records that the disk has no room for the download, and adds who has the space.
func (s *space) withRemedy(err error) error {
	j := s.job
	return fmt.Errorf("%w%s; ask an administrator to free space on node %s", err, j.swarm.recordRefusal(j), j.swarm.o.Name)
}

// reserveOnceOwned makes room for a download that a peer has started, as soon as this node's own request arrives.
func (s *space) reserveOnceOwned(stop <-chan struct{}) error {
	select {
	case <-s.job.request.owned:
		return s.reserve()
	case <-stop:
		return nil
	}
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
		s.release()
	}
	if s.job.request.getOwner() == ownedByUser { // it may never end
		s.job.swarm.disk.check()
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
		users := j.swarm.recordRefusal(j)
		return fmt.Errorf("%w%s; submit the job again when others have ended, or ask an administrator to raise store.quota",
			err, users)
	case full && remedy != "":
		return err
	case full || errors.Is(err, fetch.ErrNotKept):
		j.swarm.Log.Warn("the cache is full", "job", j.ID, "cause", err)
		users := j.swarm.recordRefusal(j)
		return fmt.Errorf("%w %s: its disk or its quota is full, or it is read-only%s; ask an administrator to free space on node %s",
			store.ErrNoSpace, dir, users, node)
	case errors.Is(err, fs.ErrNotExist) && strings.Contains(err.Error(), dir):
		j.swarm.Log.Warn("the cache was deleted during staging", "job", j.ID, "cause", err)
		return fmt.Errorf("%w %s: it was deleted on node %s while the image was being staged; try again", store.ErrNoSpace, dir, node)
	}
	return err
}

func (s *space) release() {
	s.reserved.Release()
	s.size.Store(0)
}
