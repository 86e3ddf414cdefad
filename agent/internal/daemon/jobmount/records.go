package jobmount

import (
	"cmp"
	"path/filepath"
	"regexp"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/daemon/mounts"
	"github.com/muster-hpc/muster/agent/internal/statefile"
	"github.com/muster-hpc/muster/agent/internal/swarm"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/store"
)

// A record is what a restarted agent needs to know about a job's mount. It holds no credentials.
type record struct {
	statefile.Header
	ID       string          `json:"id"`
	Request  resolve.Request `json:"order"`
	Spec     []byte          `json:"spec"`
	Mount    string          `json:"mount"`
	Identity mounts.Identity `json:"made,omitzero"` // absent in early versions
	ReuseKey string          `json:"of,omitempty"`
	Accepted bool            `json:"accepted"`           // see swarm.Checkpoint
	Metadata [][]byte        `json:"metadata,omitempty"` // see swarm.Checkpoint
	ForStep  bool            `json:"forStep,omitempty"`  // see swarm.Checkpoint
	AskedBy  []string        `json:"askedBy,omitempty"`  // see swarm.Checkpoint
}

// recordDirs are the directories with the jobs' records, the preferred one first. The copy beside the socket keeps a
// running job alive when the cache is damaged or deleted; earlier versions know only the one in the cache.
func recordDirs(socket, cache string) []string {
	inCache := filepath.Join(cache, "state", "jobs")
	if socket == "" {
		return []string{inCache}
	}
	return []string{socket + ".jobs", inCache}
}

func (t *Table) recordDirs() []string { return recordDirs(t.Socket, t.Store.Dir()) }

// MountsOf returns the mount points that the agent with this socket and cache directory has recorded for a job. It needs
// no running agent, but the agent's permissions. Unreadable records are left out.
func MountsOf(socket, cache, job string) (dirs []string) {
	for _, r := range readRecords(recordDirs(cmp.Or(socket, control.DefaultSocket), cache), func(string, error) {}) {
		if r.Request.Job == job {
			dirs = append(dirs, r.Mount)
		}
	}
	return dirs
}

func recordName(id string) string { return store.Key(id)[:16] + ".json" }

// recordFile matches recordName, and the temporary files that statefile derives from it.
var recordFile = regexp.MustCompile(`^[0-9a-f]{16}\.json`)

func (t *Table) removeRecord(id string) {
	for _, dir := range t.recordDirs() {
		statefile.Remove[record](filepath.Join(dir, recordName(id)))
	}
	t.handover.remove(id)
}

// readRecords returns one record for each job.
func readRecords(dirs []string, unreadable func(file string, err error)) (list []record) {
	found := map[string]bool{}
	for _, dir := range dirs {
		files, _ := filepath.Glob(filepath.Join(dir, "*.json"))
		for _, file := range files {
			if found[filepath.Base(file)] {
				continue
			}
			var r record
			if err := statefile.Read(file, &r); err != nil || r.ID == "" {
				unreadable(file, err)
				continue
			}
			list, found[filepath.Base(file)] = append(list, r), true
		}
	}
	return list
}

// RemovePartial deletes the records that the previous agent did not finish writing. No job may have started yet.
func (t *Table) RemovePartial() {
	for _, dir := range t.recordDirs() {
		statefile.RemovePartial(dir)
	}
}

// Restore turns the previous agent's live mounts into jobs again, and cleans up after the others.
func (t *Table) Restore() {
	defer t.Sweep()
	defer t.handover.sweep(t.recordDirs())
	records := readRecords(t.recordDirs(), func(file string, err error) {
		t.Log.Warn("skipping an unreadable job record; the file is kept", "file", file, "cause", err)
	})
	for _, r := range records {
		r.Identity = cmp.Or(r.Identity, mounts.Identity{Home: r.ID, Job: r.ID})
		if !t.Recover(r.ID, r.Identity, r.Mount) {
			t.Log.Info("a job's mount is gone", "job", r.ID, "mount", r.Mount)
			t.removeRecord(r.ID)
			continue
		}
		r.Request.Secret = t.handover.load(r.ID)
		checkpoint := swarm.Checkpoint{Spec: r.Spec, Accepted: r.Accepted, Path: r.Mount, Metadata: r.Metadata, ForStep: r.ForStep, AskedBy: r.AskedBy}
		t.swarm.Restore(r.ID, r.Request, checkpoint, func(j *swarm.Job) { Of(j).adopt(r.Identity, r.ReuseKey) })
		t.Log.Info("adopted a job's mount", "job", r.ID, "mount", r.Mount)
	}
}

func (m *Mount) removeRecord() {
	m.saving.Lock()
	defer m.saving.Unlock()
	m.hasRecord.Store(false)
	m.table.removeRecord(m.job.ID)
}

func (m *Mount) saveRecord() {
	m.saving.Lock()
	defer m.saving.Unlock()
	m.hasRecord.Store(true)
	m.writeRecord()
}

// writeRecord requires m.saving.
func (m *Mount) writeRecord() {
	m.saveSecret()
	c := m.job.Checkpoint()
	r := record{ID: m.job.ID, Request: m.job.Request(), Spec: c.Spec, Accepted: c.Accepted, Mount: m.Dir(), Metadata: c.Metadata, ForStep: c.ForStep}
	r.Version, r.Request.Secret = statefile.Version, nil
	r.AskedBy = c.AskedBy
	r.Identity, r.ReuseKey = m.Identity()
	for _, dir := range m.table.recordDirs() {
		if err := statefile.Write(filepath.Join(dir, recordName(m.job.ID)), r); err != nil {
			m.table.Log.Warn("cannot save a job's record; a restarted agent may not know its mount", "job", m.job.ID, "cause", err)
		}
	}
}

// OwnerChanged implements swarm.Consumer. It creates no record, because the job may have no mount yet, or may have ended.
func (m *Mount) OwnerChanged() {
	m.saving.Lock()
	defer m.saving.Unlock()
	if m.hasRecord.Load() {
		m.writeRecord()
	}
}
