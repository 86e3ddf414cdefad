package jobswarm

import (
	"os"
	"path/filepath"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

// agreementTTL is how long the version recorded by a step's earliest node applies to the step's other nodes.
const agreementTTL = 10 * time.Minute

// AgreeOnVersion makes the nodes of a step use the same version of an image, even nodes that start too late for the rendezvous.
// The what parameter identifies the image, and own is the version that this node has found. The earliest caller records its version
// in the home directory, and later callers get that version. If the record is unavailable or has expired, the result is own.
//
// The record is a symbolic link beside the job's other records, because creating one is atomic on every file system.
func AgreeOnVersion(step launch.Step, what, own string) string {
	root, err := historyDir()
	if err != nil {
		return own
	}
	dir := filepath.Join(root, shortKey(step.Job))
	link := filepath.Join(dir, shortKey(step.ID+" "+what)+".version")
	if _, err := os.Lstat(link); err != nil && os.MkdirAll(dir, 0o700) == nil && os.Symlink(own, link) == nil {
		prune(root, dir)
		return own
	}
	first, err := os.Readlink(link)
	info, statErr := os.Lstat(link)
	if err != nil || statErr != nil || time.Since(info.ModTime()) > agreementTTL {
		return own
	}
	return first
}
