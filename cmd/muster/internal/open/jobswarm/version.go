package jobswarm

import (
	"os"
	"time"

	"github.com/google/renameio/v2"

	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

// agreementTTL is how long a version recorded by AgreeOnVersion stays valid.
const agreementTTL = 10 * time.Minute

// AgreeOnVersion returns the image version that all nodes of a job step should use, including nodes that start too late to share the
// download. Each node passes a name for the image (what) and the version that the node has resolved (own). The first caller's version is
// recorded, and is returned to later callers. If the record is unavailable or has expired, the caller gets its own version back.
//
// The record is stored with the job's history in the home directory.
func AgreeOnVersion(step launch.Step, what, own string) string {
	link, err := versionLink(step, what)
	if err != nil {
		return own
	}
	if err := createLink(link, own); err == nil {
		return own
	}
	first, err := os.Readlink(link)
	info, statErr := os.Lstat(link)
	if err != nil || statErr != nil || time.Since(info.ModTime()) > agreementTTL {
		return own
	}
	return first
}

// ReplaceVersion changes the version that AgreeOnVersion has recorded. It does nothing if there is no record.
func ReplaceVersion(step launch.Step, what, version string) {
	link, err := versionLink(step, what)
	if err != nil {
		return
	}
	if recorded, err := os.Readlink(link); err == nil && recorded != version {
		// If the link cannot be replaced, nodes that start later use the earlier version and print a warning.
		_ = renameio.Symlink(version, link)
	}
}

func versionLink(step launch.Step, what string) (string, error) {
	return jobFile(step.Job, step.ID+" "+what, ".version")
}
