package swarm

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	shortageTTL   = 15 * time.Minute // how long a refusal counts as a problem
	maxNamedUsers = 3
)

// A refusal records that a job did not fit into the cache.
type refusal struct {
	at    time.Time
	users string // spaceUsers at that time
}

// Shortage says who had the cache's space, if a job was recently refused for lack of it. Otherwise it is empty.
func (sw *Swarm) Shortage() string {
	r := sw.refused.Load()
	if r == nil || time.Since(r.at) > shortageTTL {
		return ""
	}
	return fmt.Sprintf("no space for a job %v ago%s", time.Since(r.at).Round(time.Second), r.users)
}

// checkQuota refuses an image that would evict its own pieces forever.
func (sw *Swarm) checkQuota(j *Job, p *resolve.Plan) error {
	st := sw.o.Store
	if p.Size > st.Quota() {
		_ = st.Repair() // a default quota grows with the free space
	}
	if p.Size <= st.Quota() {
		return nil
	}
	var users string
	if st.WouldFitOnEmptyDisk(p.Size) {
		users = sw.recordRefusal(j, "other files limit the default quota")
	}
	remedy := "raise store.quota"
	if !j.Request().Leased {
		remedy += ", or use 'muster run', which needs less"
	}
	return fmt.Errorf("image %s: its layers have %d bytes, but the cache %s on node %s has room for %d%s: %w; %s",
		p.Spec.Image, p.Size, st.Dir(), sw.o.Name, st.Quota(), users, store.ErrNoSpace, remedy)
}

// recordRefusal notes that j did not fit, and returns the known causes and who has the space, in parentheses after a blank.
func (sw *Swarm) recordRefusal(j *Job, causes ...string) (users string) {
	if parts := append(causes, sw.spaceUsers(j)...); len(parts) > 0 {
		users = " (" + strings.Join(parts, ", ") + ")"
	}
	sw.refused.Store(&refusal{time.Now(), users})
	return users
}

// spaceUsers names the largest jobs other than except, and counts the pins. Any user may see the result, so it names no image.
func (sw *Swarm) spaceUsers(except *Job) []string {
	jobs := slices.DeleteFunc(sw.Jobs(), func(j *Job) bool { return j == except || j.space.taken() == 0 })
	slices.SortFunc(jobs, func(a, b *Job) int {
		return cmp.Or(cmp.Compare(b.space.taken(), a.space.taken()), cmp.Compare(a.ID, b.ID))
	})
	var parts []string
	for _, j := range jobs[:min(len(jobs), maxNamedUsers)] {
		parts = append(parts, fmt.Sprintf("%s of uid %d has %.1f MB", j.publicName(), j.Request().UID, float64(j.space.taken())/1e6))
	}
	if len(jobs) > maxNamedUsers {
		parts = append(parts, fmt.Sprintf("%d more staged", len(jobs)-maxNamedUsers))
	}
	if pins, _ := sw.o.Store.Pins(); len(pins) > 0 {
		parts = append(parts, fmt.Sprintf("%d pinned with %.1f MB", len(pins), float64(pinnedBytes(sw.o.Store, pins))/1e6))
	}
	st := sw.o.Store
	caches := withUnlinked(sw.ctx, measureCaches(st.UserStores()))
	elsewhere := largestCaches(caches)
	if isFullOfOtherFiles(st) {
		parts = slices.Insert(parts, 0, fmt.Sprintf("other files fill the disk, where the cache has only %.1f MB", float64(st.Used())/1e6))
	} else if others := crowdingFiles(st, caches); others > 0 {
		elsewhere = slices.Insert(elsewhere, 0, fmt.Sprintf("other files have %.1f MB", float64(others)/1e6))
	}
	if len(elsewhere) > 0 {
		parts = append(parts, "elsewhere on the disk "+strings.Join(elsewhere, ", "))
	}
	return parts
}

// crowdingFiles returns the size of the files outside a store and users' caches, if they take a quarter of a disk that is half full. Otherwise
// it is 0.
func crowdingFiles(st *store.Store, caches []userCache) (bytes int64) {
	var disk unix.Statfs_t
	if err := unix.Statfs(st.Dir(), &disk); err != nil {
		return 0
	}
	used, free := int64(disk.Blocks-disk.Bfree)*disk.Bsize, int64(disk.Bavail)*disk.Bsize
	bytes = used - st.Used() - st.Held()
	for _, c := range caches {
		bytes -= c.size
	}
	if size := used + free; free >= size/2 || bytes <= size/4 {
		return 0
	}
	return bytes
}

// pinnedBytes returns the size of the blobs that pins name.
func pinnedBytes(st *store.Store, pins []store.Pin) (total int64) {
	counted := map[ztoc.Digest]bool{}
	for _, pin := range pins {
		for _, d := range pin.Blobs {
			if ref, found := st.Find(d); found && !counted[d] {
				counted[d], total = true, total+ref.Size
			}
		}
	}
	return total
}

// publicName leaves out a job name that a user has chosen.
func (j *Job) publicName() string {
	q, asking := j.Request(), j.request.askingJobs()
	if i := slices.IndexFunc(asking, func(name string) bool { return j.swarm.isRunning(name, q.UID) }); i >= 0 {
		q.Within = asking[i]
	}
	name := fmt.Sprintf("job %.40s", q.Job)
	if q.StagedOn != "" && !hasDefaultName(q) {
		name = "a stage"
	}
	if q.Within != "" {
		return fmt.Sprintf("%s in %.40s", name, q.Within)
	}
	return name
}

// taken is what the job keeps from eviction. A command of root's uses the agent's cache, and has its own reservation there.
func (s *space) taken() int64 {
	q := s.job.Request()
	isRootsCommand := q.Leased && q.UID == 0
	if isRootsCommand || s.job.inUse() { // a mount that was restored into a smaller cache has no reservation
		return max(s.size.Load(), s.job.currentState().Present)
	}
	return s.size.Load()
}

// isFullOfOtherFiles reports whether a cache cannot grow to half of its quota, nor to a quarter of its disk.
func isFullOfOtherFiles(st *store.Store) bool {
	var disk unix.Statfs_t
	err := unix.Statfs(st.Dir(), &disk)
	return err == nil && st.Used()+st.Held()+int64(disk.Bavail)*disk.Bsize < min(st.Quota()/2, int64(disk.Blocks)*disk.Bsize/4)
}
