package job

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/jobhooks"
)

// Records is the directory with the records of a node's jobs.
type Records struct {
	dir  string
	Logf func(format string, args ...any)
}

// RecordsOf returns the directory that hooks.jobs names.
func RecordsOf(c *hook.Call) Records { return Records{c.Hooks.Jobs, c.Logf} }

// A Record is what a node's prolog saves for the job's steps and epilog. The user cannot change it.
type Record struct {
	Version int    `json:"version,omitempty"` // none is 1
	Job     string `json:"job"`
	Image   string `json:"image"`
	UID     uint32 `json:"uid"`
	Rootfs  string `json:"rootfs,omitempty"` // empty: not mounted yet, or never
	Error   string `json:"error,omitempty"`  // why it never will be
	Code    int    `json:"code,omitempty"`

	Revision string `json:"revision,omitempty"` // under which a named container's image is staged
	Dir      string `json:"dir,omitempty"`      // the job's working directory
	Nodes    string `json:"nodes,omitempty"`    // of the step that has created a named container, as a host list
	Fallback string `json:"fallback,omitempty"` // see jobhooks.Outcome
	Offline  bool   `json:"offline,omitempty"`  // the registry has not confirmed the image's version
	// Ready is the readiness that the job has asked for. Earlier releases did not record it.
	Ready control.Ready `json:"ready,omitempty"`
	// Pending is the readiness that the job has asked for, if the mounted image had not reached it when the prolog ended.
	Pending      control.Ready `json:"pending,omitempty"`
	PendingSince time.Time     `json:"pendingSince,omitzero"` // when the prolog stopped waiting
	// Unanswered is how long the prolog waited in vain for the agent, which therefore knows nothing of that wait.
	Unanswered time.Duration `json:"unanswered,omitempty"`
}

// handoverTime is how long a scheduler may take to start a step after its prolog. After a longer gap, the job has done other work.
const handoverTime = 3 * time.Second

// WaitingSince returns since when a step that began at the given time continues a wait of which the agent does not know, or zero.
func (r Record) WaitingSince(stepBegan time.Time) (none time.Time) {
	if r.Unanswered == 0 || stepBegan.Sub(r.PendingSince) > handoverTime {
		return none
	}
	return r.PendingSince.Add(-r.Unanswered)
}

// RecordVersion is the current format of a Record. Adding a field does not change it.
const RecordVersion = 1

// Path returns the file of a job's record. The job ID in stage must have been validated.
func (r Records) Path(stage string) string { return filepath.Join(r.dir, stage) }

// Suffixes of the files beside a job's record.
const (
	UserSuffix      = ".user"    // a copy that the job's user can read
	rootfsSuffix    = ".rootfs"  // a link to the mount, for the C programs
	StepSuffix      = ".step"    // a runtime.Step
	OptionsSuffix   = ".options" // the options of a heterogeneous job's component
	FailureSuffix   = ".failed"  // why the image in a job's comment is not mounted
	AnnouncedSuffix = ".coming"  // on the controller: the job as it was announced
)

// Write saves a job's record, and a copy for its user.
func (r Records) Write(j jobhooks.Job, n Record) error {
	if err := os.MkdirAll(r.dir, 0o711); err != nil {
		return err
	}
	n.Version = RecordVersion
	b, err := json.Marshal(n)
	if err != nil {
		return err
	}
	path := r.Path(j.Stage())
	r.preserve(path)
	if n.Rootfs != "" {
		_ = os.Remove(path + rootfsSuffix)
		if err := os.Symlink(n.Rootfs, path+rootfsSuffix); err != nil {
			return err
		}
	}
	return errors.Join(WriteFileFor(path, b, 0), WriteFileFor(path+UserSuffix, b, j.UID))
}

// WriteFileFor atomically writes a file that only root and one user can read. The temporary name is fixed, so that
// Records.Remove finds what a killed prolog has left.
func WriteFileFor(path string, b []byte, reader uint32) error {
	tmp := path + ".new"
	_ = os.Remove(tmp)
	f, err := os.OpenFile(tmp, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o400)
	if err != nil {
		return err
	}
	_, err = f.Write(b)
	if err = errors.Join(err, f.Close(), agent.LetIn(tmp, reader)); err != nil {
		_ = os.Remove(tmp)
		return err
	}
	return os.Rename(tmp, path)
}

// ReadRecord returns an empty record if the file is missing.
func ReadRecord(path string) (n Record, err error) {
	b, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) || err == nil && len(b) == 0 { // empty: the plug-in's mark that a step has an image
		return n, nil
	}
	if err = cmp.Or(err, json.Unmarshal(b, &n)); err == nil && n.Version > RecordVersion {
		err = fmt.Errorf("record version %d is newer than the supported version %d", n.Version, RecordVersion)
	}
	if err != nil {
		return Record{}, fmt.Errorf("%s: %w", path, err)
	}
	return n, nil
}

// preserve moves an unreadable record out of the way, so that it is neither overwritten nor deleted.
func (r Records) preserve(path string) {
	if _, err := ReadRecord(path); err != nil {
		kept := fmt.Sprintf("%s.%d.unreadable", path, time.Now().UnixNano())
		if os.Rename(path, kept) == nil {
			r.Logf("%v; it is kept as %s", err, kept)
		}
	}
}

// Remove deletes a job's record and the files beside it.
func (r Records) Remove(stage string) {
	r.preserve(r.Path(stage))
	for _, suffix := range []string{UserSuffix, rootfsSuffix, StepSuffix, OptionsSuffix, FailureSuffix, ""} {
		_ = os.Remove(r.Path(stage) + suffix)
		_ = os.Remove(r.Path(stage) + suffix + ".new") // left by a prolog that was killed
	}
}
