package hooks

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
	"github.com/muster-hpc/muster/jobhooks"
)

// A jobRecord is what a node's prolog saves for the job's steps and epilog. The user cannot change it.
type jobRecord struct {
	Version int    `json:"version,omitempty"` // none is 1
	Job     string `json:"job"`
	Image   string `json:"image"`
	UID     uint32 `json:"uid"`
	Rootfs  string `json:"rootfs,omitempty"` // empty: not mounted yet, or never
	Error   string `json:"error,omitempty"`  // why it never will be
	Code    int    `json:"code,omitempty"`
}

// recordVersion is the current format of a jobRecord. Adding a field does not change it.
const recordVersion = 1

// recordPath returns the file of a job's record. The job ID in stage must have been validated.
func (r *Runner) recordPath(stage string) string { return filepath.Join(r.Hooks.Jobs, stage) }

// Suffixes of the files beside a job's record.
const (
	userSuffix      = ".user"    // a copy that the job's user can read
	rootfsSuffix    = ".rootfs"  // a link to the mount, for the C programs
	stepSuffix      = ".step"    // a runtime.Step
	optionsSuffix   = ".options" // the options of a heterogeneous job's component
	announcedSuffix = ".coming"  // on the controller: the job as it was announced
)

func (r *Runner) writeRecord(j jobhooks.Job, n jobRecord) error {
	if err := os.MkdirAll(r.Hooks.Jobs, 0o711); err != nil {
		return err
	}
	n.Version = recordVersion
	b, err := json.Marshal(n)
	if err != nil {
		return err
	}
	path := r.recordPath(j.Stage())
	r.preserveRecord(path)
	if n.Rootfs != "" {
		_ = os.Remove(path + rootfsSuffix)
		if err := os.Symlink(n.Rootfs, path+rootfsSuffix); err != nil {
			return err
		}
	}
	return errors.Join(writeFileFor(path, b, 0), writeFileFor(path+userSuffix, b, j.UID))
}

// writeFileFor atomically writes a file that only root and one user can read. The temporary name is fixed, so that
// removeRecord finds what a killed prolog has left.
func writeFileFor(path string, b []byte, reader uint32) error {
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

// readRecord returns an empty record if the file is missing.
func readRecord(path string) (n jobRecord, err error) {
	b, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) || err == nil && len(b) == 0 { // empty: the plug-in's mark that a step has an image
		return n, nil
	}
	if err = cmp.Or(err, json.Unmarshal(b, &n)); err == nil && n.Version > recordVersion {
		err = fmt.Errorf("record version %d is newer than the supported version %d", n.Version, recordVersion)
	}
	if err != nil {
		return jobRecord{}, fmt.Errorf("%s: %w", path, err)
	}
	return n, nil
}

// preserveRecord moves an unreadable record out of the way, so that it is neither overwritten nor deleted.
func (r *Runner) preserveRecord(path string) {
	if _, err := readRecord(path); err != nil {
		kept := fmt.Sprintf("%s.%d.unreadable", path, time.Now().UnixNano())
		if os.Rename(path, kept) == nil {
			r.logf("%v; it is kept as %s", err, kept)
		}
	}
}

func (r *Runner) removeRecord(stage string) {
	r.preserveRecord(r.recordPath(stage))
	for _, suffix := range []string{userSuffix, rootfsSuffix, stepSuffix, optionsSuffix, ""} {
		_ = os.Remove(r.recordPath(stage) + suffix)
		_ = os.Remove(r.recordPath(stage) + suffix + ".new") // left by a prolog that was killed
	}
}
