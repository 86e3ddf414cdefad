package store

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/ztoc"
)

const (
	fullDiskRoom = 32 << 20 // freed at once when the disk, not the quota, is full
	punchStep    = 1 << 20
)

// charge counts n bytes that are about to be allocated, and evicts if they take the store over its quota.
func (s *Store) charge(n int64) error {
	if n == 0 {
		return nil
	}
	if err := s.checkDiskBackoff(); err != nil {
		return err
	}
	if s.used().Add(n) <= s.Quota() {
		return nil
	}
	s.used().Add(-n) // undo the charge, because the recount only sees allocated blocks
	if s.quotaFull.active() {
		return fmt.Errorf("%w: %s", ErrNoSpace, s.dir)
	}
	if err := s.lock.lock(); err != nil {
		return fmt.Errorf("%w: %w", ErrNoSpace, err)
	}
	defer s.lock.unlock()
	if s.used().Load()+n > s.Quota() { // another process may have evicted while we waited
		s.evict(evictionTarget(s.Quota())-n, s.Quota()-n)
	}
	if s.used().Add(n) <= s.Quota() {
		return nil
	}
	s.used().Add(-n)
	return s.degrade(&s.quotaFull, fmt.Sprintf("the quota of %d bytes is used up by running jobs, pinned images and files in use", s.Quota()))
}

// checkDiskBackoff returns ErrNoSpace for a few seconds after the disk was found full, so that not every write scans the store
// for something to evict.
func (s *Store) checkDiskBackoff() error {
	if s.diskFull.active() {
		return fmt.Errorf("%w: %s", ErrNoSpace, s.dir)
	}
	return nil
}

// evictionTarget returns the usage at which eviction stops. Each eviction scans the store, so it frees a fixed share of it, up to what can
// be deleted quickly. The cost for each byte written then does not grow with the store.
func evictionTarget(limit int64) int64 { return min(withMargin(limit), limit-min(limit/20, 8<<30)) }

// lowWater returns the usage up to which optional data is added.
func (s *Store) lowWater() int64 { return withMargin(s.Quota()) }

// withMargin returns a usage that is somewhat below the limit.
func withMargin(limit int64) int64 { return limit - min(max(limit/20, 1<<20), 256<<20, limit/2) }

// capacity returns the quota, or less if the disk would be full first.
func (s *Store) capacity() int64 {
	var disk unix.Statfs_t
	if unix.Statfs(s.dir, &disk) != nil || disk.Blocks == 0 { // a file system without a size limit reports no blocks
		return s.Quota()
	}
	return min(s.Quota(), s.used().Load()+s.held.Load()+int64(disk.Bavail)*disk.Bsize)
}

// retryIfFull calls write. If the disk is full, retryIfFull evicts data and calls write again. It retries even if nothing was left to
// evict, because a concurrent writer may just have freed space.
func (s *Store) retryIfFull(write func() error) error {
	if err := write(); !isFull(err) {
		return err
	}
	s.EvictUnused(fullDiskRoom)
	return write()
}

// EvictUnused tries to free about n bytes on a full disk. It skips open blobs and files, because their readers would fetch the evicted data
// again and refill the disk.
func (s *Store) EvictUnused(n int64) {
	if s.lock.lock() != nil {
		return
	}
	defer s.lock.unlock()
	s.evict(max(0, s.recount().total-n), math.MaxInt64)
}

// An item describes one file that a scan of the store found.
type item struct {
	path     string
	kind     Kind         // empty for a blob
	key      string       // set for a small file
	ref      ztoc.BlobRef // set for a blob
	plain    bool         // see plain.go
	unlinked bool         // see unlinked.go
	reserved bool         // set only for an unlinked blob
	alloc    int64        // bytes of allocated blocks
	size     int64
	used     time.Time
}

// A scanResult lists the contents of the store.
type scanResult struct {
	items []item // blobs and small files
	total int64  // allocated bytes of everything in the directory
}

// recount stats every file and corrects the shared usage counter. The caller holds the store's lock.
func (s *Store) recount() scanResult {
	before := s.used().Load()
	c := s.scan()
	// Charges made during the scan are kept. The scan may have counted them too, so the counter can be too high. Data
	// charged before the scan but written after it is missed: at most writeSlots * writeChunk bytes per process.
	s.used().Add(c.total - before)
	return c
}

// scan stats every file.
func (s *Store) scan() scanResult {
	var c scanResult
	add := func(dir, name string) (item, bool) {
		it, ok := statItem(s.path(dir, name))
		c.total += it.alloc
		return it, ok
	}
	list := func(dir string) []os.DirEntry {
		add(dir, "")
		names, err := os.ReadDir(s.path(dir))
		if err != nil {
			return nil
		}
		return names
	}
	for _, n := range list(blobsDir) {
		it, ok := add(blobsDir, n.Name())
		if ref, isBlob := parseBlobName(n.Name()); ok && isBlob {
			it.ref = ref
			c.items = append(c.items, it)
		}
	}
	var tables []item
	for _, k := range list(filesDir) {
		if !k.IsDir() || k.Name() == filepath.Base(lockedDir) {
			add(filesDir, k.Name())
			continue
		}
		dir := filesDir + "/" + k.Name()
		for _, n := range list(dir) {
			it, ok := add(dir, n.Name())
			if !ok || !isKindDir(k.Name()) {
				continue
			}
			if dir == plainDir {
				it.ref, it.plain = parseBlobName(n.Name())
			}
			if !it.plain {
				it.kind, it.key = Kind(k.Name()), n.Name()
			}
			if dir == presenceDir {
				tables = append(tables, it)
			} else {
				c.items = append(c.items, it)
			}
		}
	}
	c.items = joinTables(c.items, tables)
	for _, d := range []string{imagesDir, pinsDir, tmpDir} {
		for _, n := range list(d) {
			it, ok := add(d, n.Name())
			if ok && d == tmpDir && strings.HasPrefix(n.Name(), warmTemp) && isTempName(n.Name()) {
				it.kind = KindWarm
				c.items = append(c.items, it)
			}
		}
	}
	for _, n := range []string{"", "format", "host", "lock", "usage"} {
		add(n, "")
	}
	applyStamps(c.items)
	return c
}

// evictedLast reports whether recently used files of kind k are evicted only as a last resort, being small and expensive to recreate.
func evictedLast(k Kind) bool { return k == KindProfile || k == KindRef || k == KindManifest }

// expiryOf returns the time before which the evictedLast kinds are evicted like any other, given all items in eviction order.
// Unless they were used in the last day, they may take an eighth of the quota. A small file may say that a blob with an identity digest
// is not to be trusted, so that time is before the creation of all such blobs.
func (s *Store) expiryOf(items []item) time.Time {
	if f := s.unlinked.open(anyIdentity); f != nil { // items lacks it
		f.Close()
		return time.Time{}
	}
	expiry := time.Now().Add(-refAndProfileGrace).UnixNano()
	var newer int64
	for _, it := range slices.Backward(items) {
		if evictedLast(it.kind) {
			newer += it.alloc
		}
		if newer > s.Quota()/8 && time.Since(it.used) > 24*time.Hour {
			expiry = max(expiry, it.used.UnixNano())
			break
		}
	}
	for _, it := range items {
		if it.kind != "" || !it.ref.Digest.IsIdentity() {
			continue
		}
		if f, err := os.Open(it.path); err == nil {
			expiry = min(expiry, birthTime(f)-int64(DefaultGrace))
			f.Close()
		}
	}
	return time.Unix(0, expiry)
}

// evictionPriority returns 1 for files that are evicted first, because they only save time and can be rebuilt from
// other cached data. It returns 0 for all others.
func evictionPriority(k Kind) int {
	if k == KindBacking {
		return 1
	}
	return 0
}

// evict removes blobs and files that are not open until usage reaches target. If usage still exceeds limit, it evicts
// open warm files, then ranges of open blobs, and finally the evictedLast kinds. Pinned and reserved blobs stay. The
// caller holds the store's lock.
func (s *Store) evict(target, limit int64) { s.evictOnly(anyItem, target, limit) }

func anyItem(item) bool { return true }

// evictOnly is evict for the items for which mayEvict is true.
func (s *Store) evictOnly(mayEvict func(item) bool, target, limit int64) {
	c := s.recount()
	if s.used().Load() <= target {
		return
	}
	keep, err := s.pinned()
	if err != nil {
		s.log.Warn("muster: cache eviction failed", "cause", err)
		return
	}
	slices.SortFunc(c.items, func(a, b item) int {
		return cmp.Or(-cmp.Compare(evictionPriority(a.kind), evictionPriority(b.kind)), a.used.Compare(b.used), cmp.Compare(a.path, b.path))
	})
	enough := func() bool { return s.used().Load() <= target }
	gone := map[ztoc.BlobRef]bool{}
	defer func() {
		if len(gone) > 0 {
			s.forgetEvicted(slices.DeleteFunc(c.items, func(it item) bool { return gone[it.ref] }), func(im Image) bool {
				return slices.ContainsFunc(im.Blobs, func(b ztoc.BlobRef) bool { return gone[b] })
			})
		}
	}()

	// Evict whole blobs and files that are not open.
	var busy, last []item
	expired := s.expiryOf(c.items)
	for _, it := range c.items {
		if enough() {
			return
		}
		switch {
		case keep.has(it), !mayEvict(it):
		case keep.parts[it.ref.Digest] != nil:
			s.punchExcept(it, keep.parts[it.ref.Digest])
		case evictedLast(it.kind) && it.used.After(expired):
			last = append(last, it)
		case s.unlinkIdle(it):
			s.countEviction(it.alloc)
			if it.kind == "" {
				gone[it.ref] = true
			}
		default:
			busy = append(busy, it)
		}
	}
	if s.used().Load() <= limit {
		return
	}
	// Evict warm files that are in use. Their readers fall back on the blobs.
	for _, it := range busy {
		if it.kind == KindWarm && !enough() && os.Truncate(it.path, 0) == nil && os.Remove(it.path) == nil {
			s.used().Add(-it.alloc)
			s.countEviction(it.alloc)
		}
	}
	// Evict ranges of blobs that are in use.
	for _, it := range busy {
		if enough() {
			break
		}
		if it.kind == "" && !it.test(isReserved) {
			before := s.used().Load()
			s.punch(it, target)
			s.countEviction(before - s.used().Load())
		}
	}
	for _, it := range last {
		if s.used().Load() <= limit {
			return
		}
		if s.unlinkIdle(it) {
			s.countEviction(it.alloc)
		}
	}
}

// unlinkIdle removes the file unless it is open or reserved, and reports whether it is gone.
func (s *Store) unlinkIdle(it item) bool {
	f, err := os.OpenFile(it.path, os.O_RDONLY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return errors.Is(err, fs.ErrNotExist)
	}
	defer f.Close()
	// isInUse takes the exclusive flock. A concurrent mapFile waits for it, and then finds that the file was unlinked.
	if isInUse(f) || it.kind == "" && isReserved(f) {
		return false
	}
	return s.unlinkOpen(f)
}

// unlinkOpen removes an open file unless it has been replaced, and reports whether it did.
func (s *Store) unlinkOpen(f *os.File) bool {
	var st unix.Stat_t
	if unix.Fstat(int(f.Fd()), &st) != nil || !stillAtPath(f) {
		return false
	}
	if s.isPlainPath(f.Name()) { // remove the presence file first; later it could belong to a new copy of the blob
		_, _ = s.removeCounted(s.path(presenceDir, filepath.Base(f.Name())))
	}
	if err := s.unlink(f.Name()); err != nil {
		return false
	}
	s.used().Add(-st.Blocks * 512)
	return true
}

// punch evicts ranges of an open blob, starting where the last punch ended, until usage reaches target or the blob is
// empty. It skips a sealed blob.
func (s *Store) punch(it item, target int64) {
	if !s.fs.Punch {
		return
	}
	f, err := s.openFile(blobName(it.ref), it.ref, false)
	if err != nil {
		return
	}
	defer f.unmap() // ignore the error: eviction writes no blob data, so none can be lost
	if f.sealed() {
		return
	}
	f.punchUntil(func() bool { return s.used().Load() <= target })
	setTimes(f.tail, it.used.UnixNano()) // eviction does not count as a use
}

// punchUntil evicts ranges, starting where the last punch ended, until enough is true or the blob is empty.
func (f *file) punchUntil(enough func() bool) {
	// Ignore the error: eviction skips a blob that cannot be read.
	catchFault(func() {
		hand := int64(min(atomic.LoadUint64(f.hand())/punchStep*punchStep, uint64(f.ref.Size)))
		end := f.punchFrom(hand, f.ref.Size, enough)
		if end >= f.ref.Size && !enough() {
			end = f.punchFrom(0, hand, enough)
		}
		atomic.StoreUint64(f.hand(), uint64(end))
	})
}

// punchExcept evicts all of a blob except the given ranges, aligned outwards to punchStep. It skips a sealed or
// reserved blob.
func (s *Store) punchExcept(it item, ranges []ztoc.Range) {
	if !s.fs.Punch || it.test(isReserved) {
		return
	}
	f, err := s.openFile(blobName(it.ref), it.ref, false)
	if err != nil {
		return
	}
	defer f.unmap() // ignore the error: eviction writes no blob data, so none can be lost
	if f.sealed() {
		return
	}
	slices.SortFunc(ranges, func(a, b ztoc.Range) int { return cmp.Compare(a.Start, b.Start) })
	before := s.used().Load()
	// Ignore the error: eviction skips a blob that cannot be read.
	catchFault(func() {
		var at int64
		never := func() bool { return false }
		for _, r := range ranges {
			r = r.Widen(punchStep, it.ref.Size)
			f.punchFrom(at, min(r.Start, it.ref.Size), never)
			at = max(at, r.End)
		}
		f.punchFrom(at, it.ref.Size, never)
	})
	setTimes(f.tail, it.used.UnixNano()) // eviction does not count as a use
	if freed := before - s.used().Load(); freed > 0 {
		s.countEviction(freed)
	}
}

// punchFrom evicts [from, to) in units of punchStep until enough is true, and returns the offset where it stopped.
func (f *file) punchFrom(from, to int64, enough func() bool) int64 {
	fd := int(f.f.Fd())
	for at := from; at < to; at += punchStep {
		if enough() {
			return at
		}
		data, err := unix.Seek(fd, at, unix.SEEK_DATA)
		if err == unix.ENXIO {
			return to
		}
		if err == nil {
			if at = max(at, data/punchStep*punchStep); at >= to {
				return to
			}
		}
		f.punchRange(ztoc.Range{Start: at, End: min(at+punchStep, f.ref.Size)})
	}
	return to
}

// punchRange marks r as absent and deallocates its blocks. r starts at a multiple of punchStep.
func (f *file) punchRange(r ztoc.Range) {
	var before, after unix.Stat_t
	lo, hi := r.Start/wordBytes, wordsFor(r.End)
	fd := int(f.f.Fd())
	f.table.lockWords(lo, hi)
	unix.Fstat(fd, &before)                                           // cannot fail on an open file
	punchHole(fd, r.Start, (r.Len()+BlockSize-1)/BlockSize*BlockSize) // if this fails, no space is counted as freed
	unix.Fstat(fd, &after)                                            // cannot fail on an open file
	f.table.unlockWords(lo, hi)
	if after.Nlink == 0 { // the usage does not include it
		return
	}
	// Another writer may have allocated blocks elsewhere in this file between the two Fstat calls; it has charged them.
	f.s.used().Add(-max(0, (before.Blocks-after.Blocks)*512))
}
