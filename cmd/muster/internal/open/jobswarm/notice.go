package jobswarm

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"

	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/internal/errtext"
)

// Advice returns the cause of an error of Join, and its remedy.
func Advice(err error) string {
	switch {
	case errors.Is(err, errNoAddresses):
		return "the nodes' names do not resolve, and the home directory is not writable for exchanging addresses; " +
			"add the names to DNS or /etc/hosts, or set XDG_STATE_HOME to a writable shared directory"
	case errors.Is(err, ErrNoPeers):
		return "it met no other node of the step; unless it was late, allow TCP ports 20000-31999 between the nodes and give them the same home directory, " +
			"or set MUSTER_RUN_SHARE=false where only one node needs the image"
	case errors.Is(err, errNoSecret):
		return err.Error() + "; run 'muster activate' once on a login node"
	}
	return "sharing did not work (" + errtext.Cause(err.Error()) + "); MUSTER_LOG_LEVEL=debug shows more"
}

// absenceNotice returns the sentence for nodes that have met only some of the others, or "".
func absenceNotice(met, all int) string {
	if met == all {
		return ""
	}
	return fmt.Sprintf("only %d of the step's %d nodes met to share the download, which costs a wait or another copy; "+
		"start the container on all nodes together, and if some have agents, run 'muster doctor' on the others", met, all)
}

// ClaimNotice reports whether this task is the first of its job to tell the user about a subject. If the home directory is read-only,
// that falls to the first node.
func ClaimNotice(l launch.Launch, subject string) bool {
	err := claim(l, subject)
	unrecorded := !errors.Is(err, fs.ErrExist) && l.IsFirstNode()
	return err == nil || unrecorded
}

// ClaimFallback is ClaimNotice for a subject of which a job array is told only once.
func ClaimFallback(l launch.Launch, subject string) bool {
	isFirstInJob := ClaimNotice(l, subject)
	if !isFirstInJob {
		return false
	}
	return !errors.Is(claimInArray(subject), fs.ErrExist)
}

// ClaimFirst reports whether this task is known to be the first of its job to do something. If the home directory is read-only, none is.
func ClaimFirst(l launch.Launch, subject string) bool { return claim(l, subject) == nil }

// ClaimRepeat reports whether this task is known to be the second of its job to do something.
func ClaimRepeat(l launch.Launch, subject string) bool {
	isSecond, _ := claimSecond(l, subject)
	return isSecond
}

// claimSecond is ClaimRepeat, and also reports whether claims can be recorded at all.
func claimSecond(l launch.Launch, subject string) (isSecond, isKnown bool) {
	err := claim(l, subject)
	if !errors.Is(err, fs.ErrExist) {
		return false, err == nil
	}
	return ClaimFirst(l, subject+"repeated"), true
}

// claim returns fs.ErrExist if another task of the job has claimed subject.
func claim(l launch.Launch, subject string) error {
	link, err := jobFile(l.Job, InRun(os.Getenv, subject), ".notice")
	if err != nil || l.Job == "" {
		return errors.ErrUnsupported
	}
	return createLink(link, "told")
}

// InRun qualifies a subject, because a requeued job has the same ID and must be told again.
func InRun(getenv func(string) string, subject string) string {
	return subject + " " + getenv("SLURM_RESTART_COUNT")
}

// WasTold is the opposite of ClaimFallback for a hook, whose environment is not the job's. If in doubt, it reports false.
func WasTold(getenv func(string) string, job, subject string) bool {
	if array := ArrayJob(getenv); array != "" {
		job, subject = array, arraySubject(subject)
	}
	root, err := historyDir(getenv("HOME"), getenv)
	if err != nil {
		return false
	}
	var told atomic.Bool
	lifecycle.WaitBriefly(func() {
		err := createLink(filepath.Join(root, shortKey(job), shortKey(InRun(getenv, subject))+".notice"), "told")
		told.Store(errors.Is(err, fs.ErrExist))
	})
	return told.Load()
}

const absenceSubject = "absent nodes"

// NoteAbsence records that some nodes of a job have met, and have waited for others in vain.
func NoteAbsence(l launch.Launch) { ClaimNotice(l, absenceSubject) }

// WasMissed reports whether NoteAbsence was called. A node that has stopped coming should then come again.
func WasMissed(l launch.Launch) bool {
	link, _ := jobFile(l.Job, InRun(os.Getenv, absenceSubject), ".notice") // without a home directory, there is none
	_, err := os.Lstat(link)
	return err == nil
}
