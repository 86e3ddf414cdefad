package swarm

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/internal/procuse"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	userEvictionTimeout = 30 * time.Second // for each job
	sharesPassTTL       = 10 * time.Minute
	maxMeasuredFiles    = 50_000 // in all caches, unless there are very many
)

// A userCache is a user's own cache on the agent's disk.
type userCache struct {
	dir      string
	size     int64
	unlinked int64 // the part of size that is freed when its owner's containers end
}

// measureCaches returns the caches in dirs, largest first.
func measureCaches(dirs []string) (caches []userCache) {
	for _, dir := range dirs {
		caches = append(caches, userCache{dir: dir, size: allocatedIn(dir, max(maxMeasuredFiles/len(dirs), 200))})
	}
	slices.SortFunc(caches, largestFirst)
	return caches
}

func largestFirst(a, b userCache) int {
	return cmp.Or(cmp.Compare(b.size, a.size), cmp.Compare(a.dir, b.dir))
}

// withUnlinked adds the layers that running containers have unlinked, which nothing can evict.
func withUnlinked(ctx context.Context, caches []userCache) []userCache {
	if len(caches) == 0 {
		return nil
	}
	var dirs []string
	for _, c := range caches {
		dirs = append(dirs, c.dir)
	}
	unlinked := procuse.Unlinked(ctx, dirs)
	for i, c := range caches {
		caches[i] = userCache{c.dir, c.size + unlinked[c.dir], unlinked[c.dir]}
	}
	slices.SortFunc(caches, largestFirst)
	return caches
}

// largestCaches names those of the users' caches that take most of the agent's disk.
func largestCaches(caches []userCache) (parts []string) {
	for _, c := range caches[:min(len(caches), maxNamedUsers)] {
		if c.size < 1e6 {
			continue
		}
		part := fmt.Sprintf("%.30q has %.1f MB", c.dir, float64(c.size)/1e6)
		switch {
		case 2*c.unlinked > c.size:
			part += " for running containers"
		case store.HasPins(c.dir):
			part += " with its owner's pins"
		}
		parts = append(parts, part)
	}
	return parts
}

// allocatedIn returns the disk space of a directory's first files. In a cache, those are the layers.
func allocatedIn(dir string, filesLeft int) (bytes int64) {
	_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error {
		var st unix.Stat_t
		_ = unix.Lstat(path, &st) // a file that has gone counts as empty
		bytes, filesLeft = bytes+st.Blocks*512, filesLeft-1
		if filesLeft == 0 {
			return fs.SkipAll
		}
		return nil
	})
	return bytes
}

// evictUserCaches evicts unused data from users' caches, largest first, until the disk has room for the job's blobs. It evicts none if
// all would not be enough.
func (s *space) evictUserCaches(blobs []ztoc.BlobRef) {
	sw := s.job.swarm
	q := s.job.Request()
	readsOwnCache := q.OwnCopy != "" || q.ForCopy // which might be evicted
	isJobsCommand := q.Leased && !hasDefaultName(q) && !readsOwnCache && !s.job.pacer.schedule().OnDemand
	isForJob := s.isVital() || isJobsCommand
	isNeededNow := isForJob && s.job.Claimed() && s.job.traits().reservesSpace
	timeLeft := userEvictionTimeout - s.evictingTook
	if sw.o.TrimUserCache == nil || !isNeededNow || timeLeft <= 0 {
		return
	}
	if short, _ := sw.o.Store.DiskShortage(blobs); short == 0 {
		return
	}
	began := time.Now()
	defer func() { s.evictingTook += time.Since(began) }()
	ctx, cancel := context.WithTimeout(s.job.ctx, timeLeft)
	defer cancel()
	caches := measureCaches(sw.o.Store.UserStores())
	var most int64
	for _, c := range caches {
		most += c.size
	}
	for _, c := range caches {
		short, least := sw.o.Store.DiskShortage(blobs)
		if short == 0 || least > most || ctx.Err() != nil {
			return
		}
		most -= c.size
		sw.trimUserCache(ctx, c.dir, short)
	}
}

// userShares returns users' caches to their shares of a disk that other files have filled since those users' last jobs.
type userShares struct {
	last atomic.Pointer[sharesPass]
}

// A sharesPass is the state of the disk after the caches were trimmed.
type sharesPass struct {
	at   time.Time
	free int64
}

// mayBeExceeded reports whether the disk is short, unless it has hardly filled since a recent pass. So on a disk that is always short,
// not every job measures the caches.
func (u *userShares) mayBeExceeded(sw *Swarm) bool {
	free, isShort := sw.o.Store.FreeOnShortDisk()
	if !isShort {
		u.last.Store(nil)
	}
	last := u.last.Load()
	isUnchanged := last != nil && time.Since(last.at) < sharesPassTTL && free >= last.free-last.free/16
	return isShort && sw.o.TrimUserCache != nil && !isUnchanged
}

// enforce trims the largest caches first, until a quarter of the disk is free.
func (u *userShares) enforce(sw *Swarm) {
	if !u.mayBeExceeded(sw) {
		return
	}
	for _, c := range measureCaches(sw.o.Store.UserStores()) {
		free, isShort := sw.o.Store.FreeOnShortDisk()
		if !isShort || c.size <= free/64 || sw.ctx.Err() != nil { // any cache may keep that much
			break
		}
		sw.trimUserCache(sw.ctx, c.dir, 0)
	}
	if free, isShort := sw.o.Store.FreeOnShortDisk(); isShort {
		u.last.Store(&sharesPass{time.Now(), free})
	}
}

// trimUserCache calls Options.TrimUserCache, and logs the result.
func (sw *Swarm) trimUserCache(ctx context.Context, dir string, bytes int64) {
	ctx, cancel := context.WithTimeout(ctx, userEvictionTimeout/3) // a stopped process may hold the cache's lock
	defer cancel()
	if err := sw.o.TrimUserCache(ctx, dir, bytes); err != nil {
		sw.Log.Warn("cannot evict from a user's cache", "dir", dir, "cause", err)
		return
	}
	sw.Log.Info("evicted unused data from a user's cache", "dir", dir, "forJob", bytes > 0)
	_ = sw.o.Store.Repair() // as in freeIdleSpace
}
