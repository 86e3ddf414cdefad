package store

import (
	"errors"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/ztoc"
)

// No user can evict another's data, and no epilog does. So a user's store without a configured quota leaves room by itself: when a job
// ends and, because most jobs are killed, when the next one starts.

// idleLimit returns how many bytes a store may keep for later jobs. room is what would be free without the store, on a disk of the given
// size. crowded says that any number of users may have a store beside this one.
//
// Large stores leave 30 % free. Beyond that, each store in a crowd takes a part of what is left above 26 %, so together they never
// reach a quarter. If other files have taken that quarter, small images stay. That share is low, because those files may be a running
// job's, and nobody evicts the store when they have gone.
func idleLimit(size, room int64, crowded bool) int64 {
	percent := size / 100
	small := min(2*percent, room/8)
	switch {
	case crowded && room >= 25*percent:
		small = min(small, (room-26*percent)/4)
	case crowded:
		small = room / 64
	}
	return max(room-30*percent, small, 0)
}

// currentIdleLimit returns the idleLimit for the disk as it is now.
func (s *Store) currentIdleLimit(used int64) int64 {
	size, free := s.diskSpace()
	if size == 0 {
		return math.MaxInt64
	}
	parent, err := os.Stat(filepath.Dir(s.dir))
	crowded := err == nil && parent.Mode()&fs.ModeSticky != 0
	return idleLimit(size, used+free, crowded)
}

// diskSpace returns bytes as df counts them: without the blocks that are reserved for root. The size is 0 if it is unknown or unlimited.
func (s *Store) diskSpace() (size, free int64) {
	var disk unix.Statfs_t
	if err := unix.Statfs(s.dir, &disk); err != nil || disk.Blocks == 0 {
		return 0, 0
	}
	return int64(disk.Blocks-disk.Bfree+disk.Bavail) * disk.Bsize, int64(disk.Bavail)*disk.Bsize + s.held.Load()
}

// leaveRoom evicts unused items for which mayEvict is true, until the store is within its idleLimit with coming more bytes. It returns
// that limit.
func (s *Store) leaveRoom(coming int64, mayEvict func(item) bool) (limit int64) {
	used := s.Used()
	limit = s.currentIdleLimit(used)
	if used+coming <= limit {
		return limit
	}
	if err := s.lock.lock(); err != nil {
		return limit
	}
	defer s.lock.unlock()
	s.evictOnly(mayEvict, evictionTarget(limit)-coming, math.MaxInt64)
	return limit
}

// LeaveRoomFor evicts what earlier jobs have left, so that a disk which other users share has room even once a starting image is complete.
// The image's own data and its donors stay. So do recent small files, which other starts may be about to open. It reports whether the
// image can stay after its job.
func (s *Store) LeaveRoomFor(im Image) (stays bool) {
	if !s.sharesDisk {
		return true
	}
	s.forgetUnlinked()
	var coming, size int64
	for _, ref := range im.Blobs {
		it, _ := s.blobItem(ref)
		if !ref.Digest.IsIdentity() && s.hasReservation(ref) { // a job may read only a little of a shared directory
			coming += max(0, fullSize(ref)-it.alloc)
			size += fullSize(ref)
		}
	}
	own := newItemSet()
	own.add(im)
	limit := s.leaveRoom(coming, func(it item) bool { return !isRecentFile(it) && !own.uses(it) })
	return size <= limit || s.arePinned(im.Blobs)
}

// arePinned reports whether pins keep all the reserved layers.
func (s *Store) arePinned(layers []ztoc.BlobRef) bool {
	pins, err := s.pinned()
	return err == nil && !slices.ContainsFunc(layers, func(ref ztoc.BlobRef) bool { return !pins.blobs[ref.Digest] && s.hasReservation(ref) })
}

// UnlinkExcess unlinks an image's layers if they could not stay once they are complete, so that a job that is killed leaves none. Running
// and starting jobs keep sharing them.
//
// Only reserved blobs are unlinked here; trim.go deals with the others. Plain files stay, because programs open them by their paths.
func (s *Store) UnlinkExcess(layers []ztoc.BlobRef) {
	if !s.sharesDisk {
		return
	}
	var own, all int64
	for _, ref := range layers {
		if ref.Digest.IsIdentity() || s.hasReservation(ref) { // a mount does not reserve the original of a derived blob
			it, _ := s.blobItem(ref)
			own += it.expectedSize()
		}
	}
	for _, it := range s.lockedItems() {
		if it.kind == "" && !it.unlinked {
			all += it.expectedSize()
		}
	}
	limit := s.currentIdleLimit(s.used().Load())
	isLargePart := all > limit && own > all/8 // of what the user's jobs would leave together
	isExcess := own > limit || isLargePart
	if !isExcess {
		for _, ref := range layers {
			s.keepReserved(ref, false)
		}
		return
	}
	_ = s.unlinkReserved(layers) // otherwise the next call tries again
}

// expectedSize returns how much of a blob a job would leave. It may read only a little of a file.
func (it item) expectedSize() int64 {
	if it.ref.Digest.IsIdentity() {
		return it.alloc
	}
	return fullSize(it.ref)
}

// UnlinkCopies is UnlinkExcess for an image whose layers another cache has, however much room there is. Layers of other images stay.
func (s *Store) UnlinkCopies(key string) {
	im, err := s.Image(key)
	if err != nil || !s.sharesDisk {
		return
	}
	s.inventory.lookUp(func(l listing) {
		im.Blobs = slices.DeleteFunc(im.Blobs, func(ref ztoc.BlobRef) bool { return s.isOfAnotherImage(l, item{ref: ref}, key) })
	})
	_ = s.unlinkReserved(im.Blobs) // otherwise the user's next start removes them
}

// unlinkReserved skips pinned layers.
func (s *Store) unlinkReserved(layers []ztoc.BlobRef) error {
	pins, err := s.pinned()
	if err != nil {
		return err
	}
	for _, ref := range layers {
		if !pins.blobs[ref.Digest] {
			s.keepReserved(ref, true)
		}
	}
	return nil
}

// CanKeep reports whether all that a job may cache of some layers can stay after that job.
func (s *Store) CanKeep(layers []ztoc.BlobRef) bool {
	return !s.sharesDisk || min(totalSize(layers), s.Quota()) <= s.currentIdleLimit(s.used().Load())
}

func totalSize(layers []ztoc.BlobRef) (size int64) {
	for _, ref := range layers {
		size += fullSize(ref)
	}
	return size
}

// keepReserved keeps a reserved blob open, and offers it to other processes if it is unlinked now or was before.
func (s *Store) keepReserved(ref ztoc.BlobRef, unlink bool) {
	if it, _ := s.blobItem(ref); it.plain {
		return
	}
	name := blobName(ref)
	f, err := os.OpenFile(s.path(blobsDir, name), os.O_RDWR|unix.O_NOFOLLOW, 0)
	if err != nil {
		f, unlink = s.openUnlinked(ref), true
	}
	defer f.Close()
	switch {
	case f == nil || !isReserved(f):
	case unlink:
		s.offerAndUnlink(name, f)
	default:
		s.unlinked.keep(name, f)
	}
}

// offerAndUnlink unlinks a blob only if other processes can still get it.
func (s *Store) offerAndUnlink(name string, f *os.File) {
	isOffered := s.unlinked.offer(name, f)
	if isOffered {
		s.unlinkOpen(f)
	}
}

// AllocateUnlinked is for layers that will be downloaded whole. It shows other jobs, as less free space, the reservations of those that
// this Store has unlinked, because the quota no longer counts them.
func (s *Store) AllocateUnlinked(layers ...ztoc.BlobRef) {
	for _, ref := range layers {
		f := s.unlinked.own(blobName(ref))
		if f == nil {
			continue
		}
		if hasNoName(f) && !ref.Digest.IsIdentity() { // a job may read only a little of a file
			allocateIfRoom(f, ref.Size)
		}
		_ = f.Close()
	}
}

// allocateIfRoom allocates a file as long as its size again would stay free. It does so in steps, because other users' jobs do the same.
func allocateIfRoom(f *os.File, size int64) {
	step := max(size/16, 1<<20)
	for done := int64(0); done < size; done += step {
		var disk unix.Statfs_t
		err := unix.Fstatfs(int(f.Fd()), &disk)
		if err != nil || 2*size-done > int64(disk.Bavail)*disk.Bsize {
			return
		}
		_ = unix.Fallocate(int(f.Fd()), 0, done, min(step, size-done))
	}
}

// ReserveUnlinked is UnlinkExcess for layers that are about to be downloaded, and makes room for them. It returns nil if they can stay or
// do not fit. They are then unlinked once more is cached than can stay.
func (s *Store) ReserveUnlinked(reference string, layers []ztoc.BlobRef) *Reservation {
	if !s.sharesDisk {
		return nil
	}
	s.trimWhileOpening(reference, layers)
	size := totalSize(layers)
	if size <= s.currentIdleLimit(s.used().Load()) {
		return nil
	}
	r, err := s.Reserve(layers)
	if err != nil {
		return nil
	}
	s.evictOtherImages(reference, layers, size)
	s.UnlinkExcess(layers)
	return r
}

// evictOtherImages is leaveRoom for an image that is being opened. It keeps the images from the repository of reference, among which the
// donors have yet to be chosen.
func (s *Store) evictOtherImages(reference string, layers []ztoc.BlobRef, coming int64) {
	keep := newItemSet()
	keep.add(Image{Blobs: layers})
	for im := range s.Versions(reference) {
		keep.add(Image{Blobs: im.Blobs, Donors: im.Donors})
	}
	s.leaveRoom(coming, func(it item) bool {
		isOtherLayer := it.kind == "" && !keep.has(it)
		return isOtherLayer || it.kind == KindWarm || it.kind == KindBacking
	})
}

// forgetUnlinked removes the records of images whose unlinked layers have gone with their last job. The layers' outdated marks lead to them.
func (s *Store) forgetUnlinked() {
	if s.sharesDisk {
		s.lockedItems()
	}
}

// openUnlinked returns nil unless a process offers a blob that UnlinkExcess has unlinked.
func (s *Store) openUnlinked(ref ztoc.BlobRef) *os.File {
	if !s.sharesDisk {
		return nil
	}
	return s.unlinked.open(blobName(ref))
}

// findUnlinked is Find for such a blob.
func (s *Store) findUnlinked(d ztoc.Digest) (none ztoc.BlobRef, ok bool) {
	if !s.sharesDisk {
		return none, false
	}
	f := s.unlinked.open(d.Hex())
	if f == nil {
		return none, false
	}
	defer f.Close()
	return parseBlobName(filepath.Base(f.Name()))
}

// unlinkedItem describes an unlinked blob, and reports whether it is reserved or open.
func (s *Store) unlinkedItem(ref ztoc.BlobRef) (item, bool) {
	f := s.openUnlinked(ref)
	if f == nil {
		return item{}, false
	}
	defer f.Close()
	var st unix.Stat_t
	err := unix.Fstat(int(f.Fd()), &st)
	it := item{path: f.Name(), ref: ref, unlinked: true, reserved: isReserved(f), alloc: st.Blocks * 512, used: time.Now()}
	isUsed := it.reserved || isInUse(f)
	_ = tryFlock(f, unix.LOCK_UN) // the process that has sent f may not have closed it yet
	return it, err == nil && isUsed
}

// unlinkedItems returns the blobs that a scan misses.
func (s *Store) unlinkedItems() []item {
	return slices.DeleteFunc(s.lockedItems(), func(it item) bool { return !it.unlinked })
}

// isUnlinked reports whether UnlinkExcess or Trim has taken a blob out of the store's usage.
func (b *Blob) isUnlinked() bool {
	if !b.file.s.sharesDisk || !b.acquireMapping() {
		return false
	}
	defer b.releaseMapping()
	if !hasNoName(b.file.f) {
		return false
	}
	return b.file.s.mayUnlinkUnreserved(b.file.ref) || isReserved(b.file.f)
}

// agentLimit is idleLimit for the store of root's agent, which would get the given default quota now. A disk has only one such store, and
// it serves all jobs, so it may take what is above 26 %. If other files have taken the quarter, emptying it would only undo prestaging.
func agentLimit(size, room, quota int64) int64 {
	if size == 0 || room < size/4 {
		return quota
	}
	return min(quota, max(room-26*(size/100), room/64))
}

// currentAgentLimit returns the agentLimit for the disk as it is now.
func (s *Store) currentAgentLimit(used int64) int64 {
	size, free := s.diskSpace()
	return agentLimit(size, used+free, DefaultQuota(s.dir, s.fs, used+s.Held()))
}

// Excess returns by how much the store of root's agent is too large for a disk that it shares with the system or with users' files. It is 0
// on a disk of its own, and with a configured quota.
func (s *Store) Excess() int64 {
	if !s.followsDisk || s.sharesDisk {
		return 0
	}
	used := s.Used()
	limit := s.currentAgentLimit(used)
	if used <= limit || !slices.ContainsFunc(s.sharedDirs, s.isOnDiskOf) {
		return 0
	}
	return used - withMargin(limit)
}

// LeaveRoomForUsers evicts unused data down to the size that Excess allows. A quarter of that stays for recently used images, even if
// pins and running jobs take the rest.
func (s *Store) LeaveRoomForUsers() {
	limit := s.currentAgentLimit(s.Used())
	taken, _ := s.withPinned(s.lockedSpace(nil)) // after an error eviction fails too
	limit = max(limit, taken+limit/4)
	if s.Used() <= limit {
		return
	}
	if err := s.lock.lock(); err != nil {
		return
	}
	defer s.lock.unlock()
	s.evictOnly(func(it item) bool { return it.kind == KindWarm }, withMargin(limit), math.MaxInt64) // of no use without their layers
	s.evictOnly(func(it item) bool { return !isRecentFile(it) }, withMargin(limit), math.MaxInt64)
}

// FreeOnShortDisk returns the free bytes on the disk of root's agent, and whether they are less than a quarter of it. With a configured
// quota, the disk is never short.
func (s *Store) FreeOnShortDisk() (free int64, isShort bool) {
	if !s.followsDisk || s.sharesDisk {
		return 0, false
	}
	size, free := s.diskSpace()
	return free, free < size/4
}

// WouldFitOnEmptyDisk reports whether only other files keep the default quota below size.
func (s *Store) WouldFitOnEmptyDisk(size int64) bool {
	disk, _ := s.diskSpace()
	return s.followsDisk && size <= disk/2
}

// GrowFor raises an agent's default quota to hold an image of the given size beside taken bytes, if both would fit on the empty disk and do
// fit in the available space. It reports whether the quota has grown. After the job, Excess applies as before.
func (s *Store) GrowFor(size, taken int64) bool {
	_, free := s.diskSpace()
	isAvailable := taken+withMetadata(size)+fullDiskRoom <= s.Used()+free // as in DiskShortage
	return isAvailable && s.GrowAsOnEmptyDisk(size, taken)
}

// GrowAsOnEmptyDisk is GrowFor for images that need not fit in the available space, such as those of lazy starts. An agent that has
// started on the empty disk has that quota too.
func (s *Store) GrowAsOnEmptyDisk(size, taken int64) bool {
	needed := taken + withMetadata(size)
	if s.sharesDisk || needed <= s.Quota() || !s.WouldFitOnEmptyDisk(taken+size) {
		return false
	}
	s.layoutMu.Lock() // Repair raises it too
	defer s.layoutMu.Unlock()
	s.quota.Store(max(s.Quota(), needed))
	return true
}

// withMetadata adds room for an image's indexes and metadata to its size.
func withMetadata(size int64) int64 { return size + max(size/8, minWindow) }

// DiskShortage returns how many bytes of other files keep an agent's store from holding some layers, even after eviction. It is 0 if the
// quota would refuse the layers anyway. The margin is for metadata, and for others who write to the disk.
func (s *Store) DiskShortage(layers []ztoc.BlobRef) (withMargin, least int64) {
	size, free := s.diskSpace()
	fitsBesideFullQuota := s.Quota()+withMetadata(totalSize(layers))+fullDiskRoom <= s.Used()+free
	if s.sharesDisk || size == 0 || fitsBesideFullQuota {
		return 0, 0
	}
	need := totalSize(slices.DeleteFunc(slices.Clone(layers), s.hasReservation))
	taken, _ := s.withPinned(s.lockedSpace(nil)) // after an error eviction fails too
	fitsBeside := taken+need <= s.Quota() || s.WouldFitOnEmptyDisk(taken+need)
	growsAlone := need > s.Quota() && s.WouldFitOnEmptyDisk(need) // other images give way only once it is within the quota
	isAllowed := fitsBeside || growsAlone
	if need == 0 || !isAllowed {
		return 0, 0
	}
	lacking := taken - s.Used() - free
	return max(0, lacking+withMetadata(need)+fullDiskRoom), max(0, lacking+need)
}

// UserStores lists the users' stores in /var/tmp, if that is on this store's disk.
func (s *Store) UserStores() []string {
	if !s.isOnDiskOf(usersDir) {
		return nil
	}
	stores, _ := filepath.Glob(usersDir + "/muster-[0-9]*")
	return slices.DeleteFunc(stores, func(dir string) bool { return !hasControlFile(dir) })
}

func (s *Store) isOnDiskOf(dir string) bool {
	var own, other unix.Stat_t
	err := errors.Join(unix.Stat(s.dir, &own), unix.Stat(dir, &other))
	return err == nil && own.Dev == other.Dev
}

// usersDir is where DefaultDir puts the stores of users whose home directory is on a network.
const usersDir = "/var/tmp"

func isRecentFile(it item) bool {
	return it.layer() == "" && it.kind != KindWarm && time.Since(it.used) <= DefaultGrace
}
