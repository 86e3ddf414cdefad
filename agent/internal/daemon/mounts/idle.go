package mounts

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/moby/sys/mountinfo"
	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/index/reuse"
	"github.com/muster-hpc/muster/agent/internal/procuse"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	maxIdle        = 4
	memoryInterval = 5 * time.Second
	minFreePercent = 10
	exitGrace      = 200 * time.Millisecond // for a job's exiting processes to leave the mount
)

// Idle describes the finished job of a mount with a complete image.
type Idle struct {
	Job    string // the scheduler's name
	UID    uint32
	Layers []ztoc.Digest
}

// An idleMount waits for the next job with the same user, image, layer indexes and reuse plan, which then starts no
// processes and finds a warm page cache.
//
// Nobody can enter it meanwhile. It is removed after IdleTTL, beyond maxIdle, when memory or cache
// space is low, when its last job is unstaged, and with the agent, however that exits. If it has lost its tie by then,
// the next agent knows it by a mark in its directory.
type idleMount struct {
	Idle
	identity Identity
	key      string
	tie      tie
	taken    chan struct{} // closed when the mount's removal or reuse begins
	gone     chan struct{} // closed when the mount leaves the table; until then, the mount occupies its directory and cache space
}

func newIdleMount(last Idle, id Identity, key string) *idleMount {
	return &idleMount{Idle: last, identity: id, key: key, taken: make(chan struct{}), gone: make(chan struct{})}
}

func (m *idleMount) isTaken() bool { return await.Closed(m.taken) }

// A tie makes a mount end with the agent. It is a *mountd.Tie.
type tie interface {
	Free(context.Context) error
	Gone() <-chan struct{}
	Close()
}

// available returns the idle mounts that are not being removed or reused. The caller holds t.mu.
func (t *Table) available() []*idleMount {
	return slices.DeleteFunc(slices.Clone(t.idle), (*idleMount).isTaken)
}

// takeIdle claims the oldest available idle mount that satisfies match, or returns nil. The caller must remove or reuse the mount.
func (t *Table) takeIdle(match func(*idleMount) bool) *idleMount {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, m := range t.available() {
		if match(m) {
			close(m.taken)
			return m
		}
	}
	return nil
}

// forgetIdle removes m from the table, if it is still there.
func (t *Table) forgetIdle(m *idleMount) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if i := slices.Index(t.idle, m); i >= 0 {
		t.idle = slices.Delete(t.idle, i, i+1)
		close(m.gone)
	}
}

// HasIdle reports whether a job will probably find a mount to reuse.
func (t *Table) HasIdle(uid uint32, layers []ztoc.Digest) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.ContainsFunc(t.available(), func(m *idleMount) bool { return m.UID == uid && slices.Equal(m.Layers, layers) })
}

// RemoveIdle removes the idle mounts of a job and user (-1: any), and reports whether there were any.
func (t *Table) RemoveIdle(job string, uid int64) bool {
	return t.evict(func(m *idleMount) bool { return m.Job == job && (uid < 0 || int64(m.UID) == uid) })
}

// AnyIdle reports whether an idle mount occupies cache space.
func (t *Table) AnyIdle() bool { return t.oldestIdle() != nil }

// RemoveOldestIdle removes the oldest idle mount to free its reserved cache space, and reports whether an idle mount existed. If another
// goroutine is already removing or reusing that mount, RemoveOldestIdle waits until the mount has left the table.
func (t *Table) RemoveOldestIdle() bool {
	oldest := t.oldestIdle()
	if oldest == nil {
		return false
	}
	t.evict(func(m *idleMount) bool { return m == oldest })
	<-oldest.gone
	return true
}

func (t *Table) oldestIdle() *idleMount {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.idle) == 0 {
		return nil
	}
	return t.idle[0]
}

func (t *Table) evict(match func(*idleMount) bool) (found bool) {
	for m := t.takeIdle(match); m != nil; m = t.takeIdle(match) {
		t.destroy(m)
		found = true
	}
	return found
}

func (t *Table) destroy(m *idleMount) {
	t.discard(t.dir(m.identity.Home))
	m.tie.Close()
	t.forgetIdle(m)
	t.dropIndexes(m.identity.Job, m.Layers)
}

func (m *Mount) reuseKey(s Spec) string {
	if m.t.IdleTTL <= 0 || !s.Reusable {
		return ""
	}
	b, _ := json.Marshal(m.request(s))
	for _, l := range s.Image.Layers {
		// A derived blob has none here, but is always the same.
		index, _ := layerindex.In(m.t.Store).Stat(l, layerindex.Trusted, layerindex.Job(m.job))
		b = append(b, " "+string(index.Digest)...)
	}
	if plan := reuse.Load(m.t.Store, m.job); plan != nil {
		b = append(b, " reusing "+plan.Scope()...)
	}
	return store.Key(string(b))
}

// Claim takes over a matching idle mount, or else picks a free directory for Start. It calls persist before the mount
// can outlive the agent, so that the next agent always knows its owner.
func (m *Mount) Claim(ctx context.Context, s Spec, persist func()) (reused bool) {
	t, key := m.t, m.reuseKey(s)
	match := func(idle *idleMount) bool { return idle.key == key }
	for idle := t.takeIdle(match); idle != nil; idle = t.takeIdle(match) {
		dir := t.dir(idle.identity.Home)
		err := m.takeOver(ctx, idle, persist)
		if err == nil {
			t.Log.Info("reusing an idle mount", "job", m.job, "from", idle.Job, "mount", dir)
			return true
		}
		t.Log.Info("cannot reuse an idle mount", "job", m.job, "mount", dir, "cause", err)
		t.destroy(idle)
	}
	t.mu.Lock()
	m.identity, m.key = Identity{m.job, m.job}, key
	for t.exists(m, func(_ string, id Identity) bool { return id.Home == m.identity.Home }) {
		m.identity.Home += " again" // a requeued job whose first mount has passed to another
	}
	t.mu.Unlock()
	persist()
	return false
}

// takeOver reuses an idle mount for this job. It fails if any cached file opened by the idle mount is no longer intact.
func (m *Mount) takeOver(ctx context.Context, idle *idleMount, persist func()) error {
	dir := m.t.dir(idle.identity.Home)
	if err := m.t.Store.VerifyUseLog(useLog(dir)); err != nil {
		return err
	}
	m.Adopt(idle.identity, idle.key)
	m.t.forgetIdle(idle)
	persist()
	if err := os.RemoveAll(idleMark(dir)); err != nil {
		return err
	}
	if err := GrantAccess(filepath.Dir(dir), idle.UID); err != nil {
		return err
	}
	if err := idle.tie.Free(ctx); err != nil {
		return err
	}
	if lazyfs.Dead(dir) { // Dead accesses the mount, so the kernel also clears the MNT_EXPIRE flag set by inUse.
		return errDead
	}
	return nil
}

func (m *Mount) keepIdle(ctx context.Context, last Idle) bool {
	id, key := m.Identity()
	t, dir, idle := m.t, m.Dir(), newIdleMount(last, id, key)
	if key == "" || t.ctx.Err() != nil || lowMemory() {
		return false
	}
	err := revokeAccess(filepath.Dir(dir))
	lazyfs.UnbindFiles(dir) // they would count as a use
	if err == nil && inUse(dir, last.UID) {
		err = errors.New("it is still in use")
	}
	if err == nil {
		err = t.Store.VerifyUseLog(useLog(dir))
	}
	if err == nil {
		err = os.WriteFile(idleMark(dir), nil, 0o600)
	}
	if err == nil {
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		idle.tie, err = mountd.TieTo(ctx, dir)
	}
	if err != nil {
		t.Log.Info("not keeping a mount for reuse", "job", m.job, "mount", dir, "cause", err)
		return false
	}
	_ = os.Remove(filepath.Join(filepath.Dir(dir), BundleName))
	t.mu.Lock()
	m.identity, m.key, t.idle = Identity{m.job, m.job}, "", append(t.idle, idle)
	t.mu.Unlock()
	if !t.background.Go(func() { t.expire(idle) }) {
		t.expire(idle) // shutting down, so it does not wait
	}
	return true
}

// expire enforces maxIdle, then removes m when its time has come.
func (t *Table) expire(m *idleMount) {
	t.evict(func(*idleMount) bool { return len(t.available()) > maxIdle })
	for deadline, keep := time.After(t.IdleTTL), true; keep; {
		keep = false
		select {
		case <-time.After(memoryInterval):
			keep = !lowMemory()
		case <-m.taken:
		case <-m.tie.Gone():
		case <-deadline:
		case <-t.ctx.Done():
		}
	}
	t.evict(func(other *idleMount) bool { return other == m })
}

// inUse reports whether a process uses a mount. The kernel knows for this mount namespace; for others, the mount tables
// of the user's processes tell.
func inUse(dir string, uid uint32) bool {
	conn, err := lazyfs.Mounted(dir)
	if err != nil {
		return true
	}

	// MNT_EXPIRE marks an unused mount and returns EAGAIN. If it was marked already, it is gone now.
	for end := time.Now().Add(exitGrace); ; time.Sleep(exitGrace / 20) {
		if err = unix.Unmount(dir, unix.MNT_EXPIRE|unix.UMOUNT_NOFOLLOW); !errors.Is(err, unix.EBUSY) || time.Now().After(end) {
			break
		}
	}
	if os.Geteuid() == 0 && !errors.Is(err, unix.EAGAIN) {
		return true
	}
	uses := func(m *mountinfo.Info) bool {
		return m.Major == int(conn.Major) && m.Minor == int(conn.Minor) || m.Source == fmt.Sprint(procuse.StepRootSource, conn.Minor)
	}
	own, _ := os.Readlink("/proc/self/ns/mnt")
	seen := map[string]bool{own: true}
	processes, _ := filepath.Glob("/proc/[0-9]*")
	for _, proc := range processes {
		var st unix.Stat_t
		if unix.Stat(proc, &st) != nil || st.Uid != uid {
			continue
		}
		if ns, err := os.Readlink(proc + "/ns/mnt"); err == nil && !seen[ns] {
			seen[ns] = true
			text, _ := os.ReadFile(proc + "/mountinfo") // the process may have exited
			if all, err := mountinfo.GetMountsFromReader(bytes.NewReader(text), nil); err != nil || slices.ContainsFunc(all, uses) {
				return true
			}
		}
	}
	return len(processes) == 0
}

func lowMemory() bool {
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return false
	}
	m, _ := proc.Meminfo()
	return m.MemAvailable != nil && m.MemTotal != nil && *m.MemAvailable < *m.MemTotal*minFreePercent/100
}
