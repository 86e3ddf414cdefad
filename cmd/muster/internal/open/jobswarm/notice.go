package jobswarm

import (
	"errors"
	"io/fs"

	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/internal/errtext"
)

// Advice returns the cause of an error of Join, and its remedy.
func Advice(err error) string {
	switch {
	case errors.Is(err, ErrNoPeers):
		return "it met no other node of the step; allow TCP ports 20000-31999 between the nodes and give them the same home directory, " +
			"or set MUSTER_RUN_SHARE=false where only one node needs the image"
	case errors.Is(err, errNoSecret):
		return err.Error() + "; run 'muster activate' once on a login node"
	}
	return "sharing did not work (" + errtext.Cause(err.Error()) + "); MUSTER_LOG_LEVEL=debug shows more"
}

// ClaimNotice reports whether this task is the first of its job to tell the user about a subject. If the home directory is read-only,
// that falls to the first node.
func ClaimNotice(l launch.Launch, subject string) bool {
	link, err := jobFile(l.Job, subject, ".notice")
	if err != nil || l.Job == "" {
		return l.IsFirstNode()
	}
	err = createLink(link, "told")
	unrecorded := !errors.Is(err, fs.ErrExist) && l.IsFirstNode()
	return err == nil || unrecorded
}
