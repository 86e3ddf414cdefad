// Package procuse finds out from /proc whether a process still needs a staged image. It never accesses the image's mount.
package procuse

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/moby/sys/mountinfo"
	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/await"
)

const (
	// timeout bounds the time for one process, because reading the memory of one that waits for a dead file server blocks.
	timeout = 3 * time.Second
	// searchTimeout bounds the time for all processes of a loaded node.
	searchTimeout = time.Minute
)

// StepRootSource, followed by the minor device number of an image's mount, is the source of a step's root (agent/runtime).
const StepRootSource = "muster-root-"

// A Process is not confused with a later one that has the same ID.
type Process struct {
	pid   int
	start uint64
}

// Find returns the process with an ID, unless it has exited or is the calling process.
func Find(pid int) (Process, bool) {
	p, err := procfs.NewProc(pid)
	if err != nil || pid == os.Getpid() {
		return Process{}, false
	}
	stat, err := p.Stat()
	return Process{pid, stat.Starttime}, err == nil && stat.State != "Z"
}

// HasExited reports whether the process is gone.
func (p Process) HasExited() bool {
	now, ok := Find(p.pid)
	return !ok || now != p
}

// A Query describes a staged image.
type Query struct {
	UID    uint32
	Job    string // the scheduler's job that has staged it, as the hooks name it; may be empty
	Mounts []string
}

// Any reports whether a process uses one of the mounts, or is one of the user's and belongs to the job. If in doubt, it reports true.
func Any(ctx context.Context, q Query) bool {
	if q.Job == "" && len(q.Mounts) == 0 {
		return false
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), searchTimeout)
	defer cancel()
	stalled := time.AfterFunc(timeout, cancel)
	defer stalled.Stop()
	found, err := await.Call(ctx, func() (bool, error) { return q.search(func() { stalled.Reset(timeout) }) })
	return found || err != nil
}

func (q Query) search(onProgress func()) (bool, error) {
	processes, err := procfs.AllProcs()
	if err != nil {
		return false, err
	}
	own, err := mountinfo.GetMounts(func(m *mountinfo.Info) (skip, stop bool) { return !slices.Contains(q.Mounts, m.Mountpoint), false })
	if err != nil {
		return false, err
	}
	seen := map[string]bool{}
	for _, p := range processes {
		onProgress()
		dir := fmt.Sprint("/proc/", p.PID)
		if namespace, err := os.Readlink(dir + "/ns/mnt"); err == nil && !seen[namespace] && len(own) > 0 {
			seen[namespace] = true
			if q.isMountedAgain(dir, own) {
				return true, nil
			}
		}
		var st unix.Stat_t
		err := unix.Stat(dir, &st)
		mayEnter := st.Uid == q.UID || st.Uid == 0
		if err != nil || !mayEnter {
			continue
		}
		isOfJob := st.Uid == q.UID && q.isOfJob(p)
		if isOfJob || q.hasFiles(p, dir) {
			return true, nil
		}
	}
	return false, nil
}

func (q Query) isOfJob(p procfs.Proc) bool {
	if q.Job == "" {
		return false
	}
	environment, _ := p.Environ()
	return slices.ContainsFunc(environment, func(variable string) bool {
		switch name, value, _ := strings.Cut(variable, "="); name {
		case "SLURM_JOB_ID":
			return q.Job == "slurm-"+value
		case "PBS_JOBID":
			return q.Job == value
		case "FLUX_JOB_ID", "FLUX_ENCLOSING_ID": // nested instances have IDs of their own, so any of the user's jobs counts
			return strings.HasPrefix(q.Job, "flux-")
		}
		return false
	})
}

// hasFiles reports whether a process has a file or directory of the mounts open or mapped.
func (q Query) hasFiles(p procfs.Proc, dir string) bool {
	if len(q.Mounts) == 0 {
		return false
	}
	paths, _ := p.FileDescriptorTargets() // the process may have exited
	cwd, _ := p.Cwd()
	root, _ := p.RootDir()
	mapped, _ := os.ReadFile(dir + "/maps")
	return slices.ContainsFunc(append(paths, cwd, root, string(mapped)), q.mentions)
}

func (q Query) mentions(text string) bool {
	return slices.ContainsFunc(q.Mounts, func(mount string) bool { return strings.Contains(text, mount) })
}

// isMountedAgain reports whether a process's namespace has a bind mount or an overlay of the mounts. The copies that a namespace gets of
// all mounts, possibly below another root, are not a use.
func (q Query) isMountedAgain(dir string, own []*mountinfo.Info) bool {
	text, _ := os.ReadFile(dir + "/mountinfo")
	all, _ := mountinfo.GetMountsFromReader(bytes.NewReader(text), nil)
	return slices.ContainsFunc(all, func(m *mountinfo.Info) bool {
		return q.mentions(m.VFSOptions) || slices.ContainsFunc(own, func(image *mountinfo.Info) bool {
			isBound := m.Major == image.Major && m.Minor == image.Minor && !q.mentions(m.Mountpoint)
			return isBound || m.Source == fmt.Sprint(StepRootSource, image.Minor)
		})
	})
}
