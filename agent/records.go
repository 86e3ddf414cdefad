package agent

import (
	"cmp"
	"path/filepath"
	"regexp"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/daemon/mounts"
	"github.com/muster-hpc/muster/agent/internal/statefile"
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
	// Accepted says that the job fetched its layers itself, so its nodes may read them without another access check.
	Accepted bool `json:"accepted"`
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

func (a *swarm) recordDirs() []string { return recordDirs(a.o.Socket, a.o.Store.Dir()) }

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

func (a *swarm) removeRecord(id string) {
	for _, dir := range a.recordDirs() {
		statefile.Remove[record](filepath.Join(dir, recordName(id)))
	}
	a.handover.remove(id)
}

// record describes a job that has a plan.
func (j *job) record() record {
	r := record{ID: j.id, Request: j.request(), Spec: j.session.Plan.Encoded, Mount: j.mount.Dir()}
	r.Version, r.Request.Secret, r.Accepted = statefile.Version, nil, j.session.Access.OwnsLayers()
	r.Identity, r.ReuseKey = j.mount.Identity()
	return r
}

func (j *job) saveRecord() {
	j.saveSecret()
	r := j.record()
	for _, dir := range j.a.recordDirs() {
		if err := statefile.Write(filepath.Join(dir, recordName(j.id)), r); err != nil {
			j.a.log.Warn("cannot save a job's record; a restarted agent may not know its mount", "job", j.id, "cause", err)
		}
	}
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

// resume makes a new job continue with a record's mount and image.
func (j *job) resume(r record) {
	j.adopted, j.accepted = true, r.Accepted
	j.mount.Adopt(r.Identity, r.ReuseKey)
	j.resolution.Offer(resolve.Replan(r.Spec))
	j.progress.Update(func(s *control.HostState) { s.Mount = r.Mount })
}

// restore turns the previous agent's live mounts into jobs again, and cleans up after the others.
func (a *Agent) restore() {
	defer a.mounts.Sweep()
	defer a.handover.sweep(a.recordDirs())
	records := readRecords(a.recordDirs(), func(file string, err error) {
		a.log.Warn("skipping an unreadable job record; the file is kept", "file", file, "cause", err)
	})
	for _, r := range records {
		r.Identity = cmp.Or(r.Identity, mounts.Identity{Home: r.ID, Job: r.ID})
		if !a.mounts.Recover(r.ID, r.Identity, r.Mount) {
			a.log.Info("a job's mount is gone", "job", r.ID, "mount", r.Mount)
			a.removeRecord(r.ID)
			continue
		}
		r.Request.Secret = a.handover.load(r.ID)
		j := a.newJob(r.ID, r.Request)
		j.resume(r)
		known, err := a.history.Find(r.ID)
		j.restored = err == nil && known.State.Done()
		close(j.claimed)
		a.mu.Lock()
		a.start(j, "")
		a.mu.Unlock()
		a.log.Info("adopted a job's mount", "job", r.ID, "mount", r.Mount)
	}
}
