package mounts

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

const startAttempts = 3

// An Identity stays with a mount when it passes to another job.
type Identity struct {
	Home string `json:"home"` // names its directory
	Job  string `json:"job"`  // its first job, whose ID and layer indexes its processes use
}

// A Spec says what to mount, and for whom.
type Spec struct {
	Image    origin.Image
	Platform string
	Layers   int // only the lowest so many; 0: all
	UID, GID uint32
	Alone    bool // the job has no other nodes
	Reusable bool // the mount may come from, and pass to, another job
	Raw      bool // without the files that Apptainer, Charliecloud and enroot read
}

// A Mount is one job's root file system and, on request, its squashfs file. It exists before anything is mounted.
type Mount struct {
	t        *Table
	job      string
	identity Identity
	key      string // equal for mounts with the same content; empty: not reusable
	prepared atomic.Pointer[mountd.Prepared]

	fileMu  sync.Mutex // held while the squashfs file is mounted or unmounted
	removed bool
}

// Add returns the Mount of a job.
func (t *Table) Add(job string) *Mount {
	m := &Mount{t: t, job: job, identity: Identity{job, job}}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.active[m] = true
	return m
}

// Forget takes the Mount out of the table without unmounting it.
func (m *Mount) Forget() {
	m.t.mu.Lock()
	defer m.t.mu.Unlock()
	delete(m.t.active, m)
}

// DropIndexes removes a forgotten Mount's unconfirmed layer indexes.
func (m *Mount) DropIndexes(layers []ztoc.Digest) {
	m.t.dropIndexes(m.job, layers)
	if id, _ := m.Identity(); id.Job != m.job {
		m.t.dropIndexes(id.Job, layers)
	}
}

// Identity returns what Adopt needs after a restart.
func (m *Mount) Identity() (id Identity, key string) {
	m.t.mu.Lock()
	defer m.t.mu.Unlock()
	return m.identity, m.key
}

// Adopt takes over an existing mount.
func (m *Mount) Adopt(id Identity, key string) {
	m.t.mu.Lock()
	defer m.t.mu.Unlock()
	m.identity, m.key = id, key
}

// Dir is the mount point. Only the job's user can enter its parent.
func (m *Mount) Dir() string {
	id, _ := m.Identity()
	return m.t.dir(id.Home)
}

// Mounts lists the mount points that are mounted, without symbolic links.
func (m *Mount) Mounts() (dirs []string) {
	for _, dir := range []string{m.Dir(), m.t.squashfsDir(m.job)} {
		if m.t.Root != "" && IsMounted(dir) {
			dirs = append(dirs, filepath.Join(hostpath.Real(filepath.Dir(dir)), filepath.Base(dir)))
		}
	}
	return dirs
}

// Prepare starts the mount's processes ahead of time. Errors are left for Start to report.
func (m *Mount) Prepare() {
	if dir := m.Dir(); m.prepared.Load() == nil && !IsMounted(dir) {
		if p, err := mountd.Prepare(dir, m.t.Config.Log); err == nil {
			m.prepared.Store(p)
		}
	}
}

// Unprepare stops prepared processes that were not used.
func (m *Mount) Unprepare() {
	if p := m.prepared.Swap(nil); p != nil {
		p.Close()
	}
}

// Start mounts the image, unless it is already mounted. The layer indexes must be cached.
func (m *Mount) Start(ctx context.Context, s Spec) error { return m.start(ctx, s, m.Dir(), false) }

// Squashfs also mounts the image as a single file, and returns its path.
func (m *Mount) Squashfs(ctx context.Context, s Spec) (string, error) {
	m.fileMu.Lock()
	defer m.fileMu.Unlock()
	if m.removed { // nothing would unmount it
		return "", fmt.Errorf("job %s has ended", m.job)
	}
	dir := m.t.squashfsDir(m.job)
	return filepath.Join(dir, image.SquashfsName), m.start(ctx, s, dir, true)
}

func (m *Mount) request(s Spec) request {
	q := request{
		Agent: m.t.Socket, Image: s.Image.Ref.WithDigest(s.Image.Digest).String(), Platform: s.Platform,
		Layers: s.Layers, Alone: s.Alone, RuntimeFiles: !s.Raw, Store: m.t.Store.Dir(), Config: m.t.currentConfig(),
	}
	if s.UID != 0 {
		q.Presentation = tree.Presentation{User: true, UID: s.UID, GID: s.GID, NoOwners: true}
	}
	return q
}

// errDead says that a mount lost all its processes before the supervisor had its descriptors.
var errDead = errors.New("its processes exited unexpectedly")

// start mounts the image on dir, and again if the mount's processes die before it is ready and supervised.
func (m *Mount) start(ctx context.Context, s Spec, dir string, squashfs bool) (err error) {
	for range startAttempts {
		err = m.startOnce(ctx, s, dir, squashfs)
		if !mountd.Died(err) && !errors.Is(err, errDead) {
			break
		}
		m.t.Log.Warn("a mount's process died while it started", "mount", dir, "cause", err)
	}
	if e, ok := errors.AsType[*mountd.Error](err); ok {
		return control.Errorf(e.Code, "mount %s: %s", s.Image.Ref, e.Text)
	}
	if err != nil {
		return fmt.Errorf("mount %s: %w", s.Image.Ref, err)
	}
	return nil
}

func (m *Mount) startOnce(ctx context.Context, s Spec, dir string, squashfs bool) (err error) {
	if lazyfs.Dead(dir) {
		if _, err := unmount(ctx, dir); err != nil {
			return err
		}
	}
	if IsMounted(dir) {
		err = GrantAccess(filepath.Dir(dir), s.UID)
	} else {
		err = m.launch(ctx, s, dir, squashfs)
	}
	if err != nil {
		return err
	}
	if !m.t.supervise(ctx, dir) && lazyfs.Dead(dir) {
		_, _ = unmount(ctx, dir) // the next attempt, or the end of the job, tries again
		return errDead
	}
	return nil
}

// launch starts a mount's processes.
func (m *Mount) launch(ctx context.Context, s Spec, dir string, squashfs bool) error {
	q := m.request(s)
	q.Job, q.Squashfs, q.Resolved = m.job, squashfs, packImage(s.Image)
	s.Reusable = s.Reusable && !squashfs && m.t.IdleTTL > 0
	if s.Reusable {
		q.UseLog = useLog(dir)
	}
	encoded, err := json.Marshal(q)
	if err == nil {
		err = makeDir(dir, s)
	}
	if err == nil {
		start := mountd.Start
		if p := m.prepared.Load(); p != nil && p.On(dir) && m.prepared.CompareAndSwap(p, nil) {
			start = p.Start
		}
		_, err = start(ctx, mountd.Options{Dir: dir, Request: encoded, Log: m.t.Config.Log})
	}
	if err != nil {
		RemoveDir(dir)
		return err
	}
	if !squashfs {
		m.t.Log.Mounts.Inc()
	}
	return nil
}

// Remove unmounts everything, and reports whether a process was still inside. With keep, the root file system stays as
// an idle mount if possible. It cannot be cancelled: half an unmount is worse than a late one.
func (m *Mount) Remove(keep *Idle) (busy bool, err error) {
	if m.t.Root == "" {
		return false, nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), UnmountTimeout)
	defer cancel()
	if keep == nil || !m.keepIdle(ctx, *keep) {
		busy, err = unmount(ctx, m.Dir())
	}
	m.fileMu.Lock()
	defer m.fileMu.Unlock()
	m.removed = true
	_, fileErr := unmount(ctx, m.t.squashfsDir(m.job))
	return busy, errors.Join(err, fileErr)
}
