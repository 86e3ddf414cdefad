package jobswarm

import (
	"os"
	"path/filepath"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

// agreementTTL is how long after its first node a step's other nodes still count as starting with it.
const agreementTTL = 10 * time.Minute

// AgreeOnVersion returns the version of something that a step's first node has found. If this node is the first, or the home
// directory is not writable, that is own. It serves the nodes that come too late to meet the others.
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
