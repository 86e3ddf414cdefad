package agent

import (
	"context"
	"encoding/json"
	"os"
	"path/filepath"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/planner"
)

// A record is what an agent that is started again has to know of a mount: who it is for. Credentials are not in it.
type record struct {
	ID    string `json:"id"`
	Order order  `json:"order"`
	Spec  []byte `json:"spec"`
	Mount string `json:"mount"`
	// Made tells whose mount it was first; none: this job's.
	Made madeMount `json:"made,omitzero"`
	Of   string    `json:"of,omitempty"` // see spare
	// Accepted says that the hosts of the job may have its bytes from here: the credentials that would show it are gone.
	Accepted bool `json:"accepted"`
}

func (a *Agent) recordsDir() string { return filepath.Join(a.o.Store.Dir(), "state", "jobs") }

func (a *Agent) recordPath(id string) string {
	return filepath.Join(a.recordsDir(), store.Key(id)[:16]+".json")
}

// recorded is the record of a job that has a plan.
func (j *job) recorded() record {
	r := record{ID: j.id, Order: j.asked(), Spec: j.encoded, Mount: j.mountDir(), Made: j.mounted(), Accepted: j.ownBytes()}
	r.Order.Secret = nil
	j.mu.Lock()
	defer j.mu.Unlock()
	r.Of = j.of
	return r
}

// goOn has a job that has not begun yet go on with the mount that a record tells of, by the plan whose image that shows.
func (j *job) goOn(r record) {
	j.mount, j.of = r.Made, r.Of
	j.accepted.Store(r.Accepted)
	j.offered <- replan(r.Spec)
	j.state.Mount = r.Mount
}

// remember writes a job's record. Without it the mount lives as well, but a restarted agent takes it for nobody's.
func (a *Agent) remember(j *job) {
	b, err := json.Marshal(j.recorded())
	if err == nil {
		err = os.MkdirAll(a.recordsDir(), 0o700)
	}
	if err == nil {
		tmp := a.recordPath(j.id) + ".new"
		if err = os.WriteFile(tmp, b, 0o600); err == nil {
			err = os.Rename(tmp, a.recordPath(j.id))
		}
	}
	if err != nil {
		a.log.Warn("a job's record is not kept: a restarted agent will not know its mount", "job", j.id, "cause", err)
	}
}

func (a *Agent) forgetRecord(id string) { _ = os.Remove(a.recordPath(id)) }

// restore finds the mounts of an agent before this one. Those that live are jobs again, and go on with what they lack; what is left of
// others is taken away.
func (a *Agent) restore() {
	names, err := filepath.Glob(filepath.Join(a.recordsDir(), "*.json"))
	if err != nil {
		return
	}
	defer a.sweepMountDirs()
	for _, n := range names {
		var r record
		b, err := os.ReadFile(n)
		if err == nil {
			err = json.Unmarshal(b, &r)
		}
		if err != nil || r.ID == "" {
			a.log.Warn("a job's record that cannot be read is removed", "file", n, "cause", err)
			_ = os.Remove(n)
			continue
		}
		if r.Made.Home == "" { // written by an earlier version
			r.Made = madeMount{Home: r.ID, Job: r.ID}
		}
		if _, err := lazyfs.Mounted(r.Mount); err != nil || r.Mount != a.mountDir(r.Made.Home) {
			a.log.Info("a job's mount is gone", "job", r.ID, "mount", r.Mount)
			RemoveMountDir(a.mountDir(r.Made.Home))
			if _, err := a.unmount(a.ctx, a.squashfsDir(r.ID)); err != nil {
				a.log.Warn("a mount that is nobody's stays", "job", r.ID, "cause", err)
			}
			_ = os.Remove(n)
			continue
		}
		a.keep(a.ctx, r.Mount)
		if dir := a.squashfsDir(r.ID); isMounted(dir) {
			a.keep(a.ctx, dir)
		}
		j := a.newJob(r.ID, r.Order)
		j.goOn(r)
		if known, err := a.history.find(r.ID); err == nil && known.State.Done() {
			j.restored = true
		}
		close(j.ordered)
		a.mu.Lock()
		a.start(j)
		a.mu.Unlock()
		a.log.Info("a job's mount was found again", "job", r.ID, "mount", r.Mount)
	}
}

// sweepMountDirs removes what is left of mounts that are gone. One that lives stays, also when no record tells of it, because that was
// damaged or had no room on the disk: a job may run in it.
func (a *Agent) sweepMountDirs() {
	if a.o.Mounts == "" {
		return
	}
	known := map[string]bool{}
	a.mu.Lock()
	for id, j := range a.jobs {
		known[j.mountDir()], known[a.squashfsDir(id)] = true, true
	}
	a.mu.Unlock()
	dirs, _ := filepath.Glob(filepath.Join(a.o.Mounts, "*", mountName))
	for _, dir := range dirs {
		switch {
		case known[dir]:
		case isMounted(dir) && !lazyfs.Dead(dir):
			a.log.Warn("a mount stays of which no record tells; 'muster umount' takes it away", "mount", dir)
		default:
			ctx, cancel := context.WithTimeout(a.ctx, unmountWait)
			if _, err := a.unmount(ctx, dir); err != nil {
				a.log.Warn("what is left of a mount stays", "mount", dir, "cause", err)
			}
			cancel()
		}
	}
}

// replan adapts a stored spec to this planner version. The blobs and nodes stay, so the tag is not resolved again and
// all upgraded nodes of the job arrive at the same plan.
func replan(encoded []byte) []byte {
	if spec, err := planner.DecodeJobSpec(encoded); err == nil {
		spec.Planner = planner.Version
		if b, err := spec.Encode(); err == nil {
			return b
		}
	}
	return encoded
}
