package hooks

import (
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/jobhooks"
)

// A jobRecord is what a node's prolog knows of a job, for the hooks after it: for root in a file that only root reads, and for the job's user in one
// that he may read, and cannot change.
type jobRecord struct {
	Job    string `json:"job"`
	Image  string `json:"image"`
	UID    uint32 `json:"uid"`
	Rootfs string `json:"rootfs,omitempty"` // empty: not mounted yet, or never
	Error  string `json:"error,omitempty"`  // why it never will be
	Code   int    `json:"code,omitempty"`
}

// recordPath is where a job's note is. The name is the ID, which was checked to be a number or such.
func (r *Runner) recordPath(stage string) string { return filepath.Join(r.JobsDir, stage) }

// userSuffix is the copy for the user, rootfsSuffix a link to the mount for those who cannot read JSON (task-prolog.c), stepSuffix a runtime.Step.
const (
	stepSuffix   = ".step"
	userSuffix   = ".user"
	rootfsSuffix = ".rootfs"
)

func (r *Runner) writeRecord(j jobhooks.Job, n jobRecord) error {
	if err := os.MkdirAll(r.JobsDir, 0o711); err != nil {
		return err
	}
	b, err := json.Marshal(n)
	if err != nil {
		return err
	}
	path := r.recordPath(j.Stage())
	if n.Rootfs != "" {
		_ = os.Remove(path + rootfsSuffix)
		if err := os.Symlink(n.Rootfs, path+rootfsSuffix); err != nil {
			return err
		}
	}
	return errors.Join(writeFileFor(path, b, 0), writeFileFor(path+userSuffix, b, j.UID))
}

// writeFileFor writes a file that one user may read, and root.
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

// readRecord reads a note; one that is not there is empty.
func readRecord(path string) (n jobRecord, err error) {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return n, nil
	}
	if err != nil {
		return n, err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, 1<<20))
	if err != nil || len(b) == 0 { // empty: the plug-in's mark that a step has an image
		return n, err
	}
	return n, json.Unmarshal(b, &n)
}

func (r *Runner) removeRecord(stage string) {
	for _, kind := range []string{"", userSuffix, rootfsSuffix, stepSuffix, ".new", userSuffix + ".new", stepSuffix + ".new"} { // a prolog that was killed leaves the last ones
		_ = os.Remove(r.recordPath(stage) + kind)
	}
}
