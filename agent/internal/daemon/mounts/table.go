// Package mounts creates, reuses and removes the mounts of staged images. Each mount runs in processes of its own
// (process.go), which outlive the agent; the agent restarts them if they all die. After its job, a mount can stay idle
// for the same user's next job (idle.go).
package mounts

import (
	"context"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/lazyfs/mountd"
	"github.com/muster-hpc/muster/ztoc"
)

// UnmountTimeout bounds the removal of a mount.
const UnmountTimeout = 30 * time.Second

// Options configure a Table.
type Options struct {
	Root    string // directory of all mount points; empty disables mounting
	Socket  string // the agent's
	Store   *store.Store
	Config  Config
	IdleTTL time.Duration // how long a mount is kept for reuse; 0: not at all
	Log     *telemetry.Log
}

// A Table holds a node's mounts.
type Table struct {
	Options
	ctx        context.Context
	supervisor *mountd.Keeper
	background await.Group

	mu     sync.Mutex // also guards each Mount's identity and key
	active map[*Mount]bool
	idle   []*idleMount // oldest first
}

// NewTable returns an empty Table. Idle mounts end with ctx.
func NewTable(ctx context.Context, o Options) *Table {
	return &Table{Options: o, ctx: ctx, supervisor: mountd.NewKeeper(o.Log.Logger, o.Config.Log), active: map[*Mount]bool{}}
}

// Resume takes over the mounts whose descriptors systemd has kept.
func (t *Table) Resume() { t.supervisor.Resume() }

// Close waits for the idle mounts to be removed. Those of jobs stay.
func (t *Table) Close() {
	t.background.Close()
	t.supervisor.Close()
}

func (t *Table) dir(name string) string { return filepath.Join(t.Root, store.Key(name)[:16], rootName) }

// homeName matches the names that dir gives to the entries of Root.
var homeName = regexp.MustCompile(`^[0-9a-f]{16}$`)

func (t *Table) squashfsDir(job string) string { return t.dir("squashfs " + job) }

// supervise reports whether the supervisor has taken the mount on dir.
func (t *Table) supervise(ctx context.Context, dir string) bool {
	err := t.supervisor.Keep(ctx, dir)
	if err != nil {
		t.Log.Warn("cannot supervise a mount: it would not survive the loss of all its processes", "mount", dir, "cause", err)
	}
	return err == nil
}

// Recover supervises the mounts that a previous agent recorded for a job, and reports whether they still exist.
func (t *Table) Recover(job string, id Identity, dir string) bool {
	file := t.squashfsDir(job)
	if !IsMounted(dir) || dir != t.dir(id.Home) {
		RemoveDir(t.dir(id.Home))
		t.discard(file)
		return false
	}
	_ = os.Remove(idleMark(dir)) // if the mount was just passing from or to this job
	t.supervise(t.ctx, dir)
	if IsMounted(file) {
		t.supervise(t.ctx, file)
	}
	return true
}

// Sweep removes what is left of dead and idle mounts. Any other stays even without a record, because a job may be using it.
func (t *Table) Sweep() {
	if t.Root == "" {
		return
	}
	known := map[string]bool{}
	t.mu.Lock()
	for m := range t.active {
		known[t.dir(m.identity.Home)], known[t.squashfsDir(m.job)] = true, true
	}
	t.mu.Unlock()
	homes, _ := os.ReadDir(t.Root) // one that was being created or removed may have no mount point
	for _, home := range homes {
		dir := filepath.Join(t.Root, home.Name(), rootName)
		switch {
		case known[dir] || !home.IsDir() || !homeName.MatchString(home.Name()):
		case !isMarkedIdle(dir) && IsAlive(dir):
			t.Log.Warn("keeping a mount that has no record; remove it with 'muster umount'", "mount", dir)
		default:
			t.discard(dir)
		}
	}
}

// discard unmounts something that belongs to no job.
func (t *Table) discard(dir string) {
	ctx, cancel := context.WithTimeout(context.Background(), UnmountTimeout)
	defer cancel()
	if _, err := unmount(ctx, dir); err != nil {
		t.Log.Warn("cannot remove an unused mount", "mount", dir, "cause", err)
	}
}

// exists reports whether an idle mount, or an active one other than except, matches. The caller holds t.mu.
func (t *Table) exists(except *Mount, match func(job string, id Identity) bool) bool {
	for m := range t.active {
		if m != except && match(m.job, m.identity) {
			return true
		}
	}
	return slices.ContainsFunc(t.idle, func(m *idleMount) bool { return match("", m.identity) })
}

// dropIndexes removes the layer indexes that were valid for one job only, unless a mount still uses them.
func (t *Table) dropIndexes(job string, layers []ztoc.Digest) {
	t.mu.Lock()
	used := t.exists(nil, func(owner string, id Identity) bool { return owner == job || id.Job == job })
	t.mu.Unlock()
	for _, l := range layers {
		if !used {
			_ = layerindex.In(t.Store).Delete(l, layerindex.Job(job)) // otherwise it is evicted later
		}
	}
}

// currentConfig follows a default quota that has grown since the agent started.
func (t *Table) currentConfig() Config {
	c := t.Config
	if c.Quota > 0 {
		c.Quota = max(c.Quota, t.Store.Quota())
	}
	return c
}
