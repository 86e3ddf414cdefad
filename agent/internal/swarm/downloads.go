package swarm

import (
	"maps"
	"slices"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

// downloads divides the disk's free space among the jobs whose images are incomplete. Two that each fit alone would otherwise both
// fill it, and both fail. A job that cannot start without its download comes before one that has started.
type downloads struct {
	mu   await.Mutex
	jobs map[*Job]*download
}

type download struct {
	blobs      []ztoc.BlobRef
	isAdmitted bool // all of the blobs are being downloaded, and have been found to fit
}

// isAwaited reports whether a job is still waiting for its download.
func isAwaited(j *Job) bool { return j.space.awaitsDownload() && !j.Progress.Done() }

func hasStoppedStaging(j *Job) bool {
	select {
	case <-j.finished:
		return true
	default:
		return j.ctx.Err() != nil
	}
}

// isVitalDownload reports whether a scheduler's job fails without its download.
func isVitalDownload(j *Job) bool { return isAwaited(j) && j.space.isVital() }

// add records a job's blobs, and lets only vital downloads take the disk's last space. If the job is to download all of its blobs, add
// fails unless they fit.
func (d *downloads) add(j *Job, downloadsAll bool) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	maps.DeleteFunc(d.jobs, func(other *Job, _ *download) bool { return hasStoppedStaging(other) || other.Session.Complete() })
	if d.jobs == nil {
		d.jobs = map[*Job]*download{}
	}
	if d.jobs[j] == nil {
		d.jobs[j] = &download{blobs: j.space.blobs()}
	}
	own, st := d.jobs[j], j.swarm.o.Store
	var vital []ztoc.BlobRef
	for other, theirs := range d.jobs {
		if isVitalDownload(other) {
			vital = append(vital, theirs.blobs...)
		}
	}
	st.SetOptional(vital, false)
	st.SetOptional(slices.DeleteFunc(slices.Clone(own.blobs), func(b ztoc.BlobRef) bool { return slices.Contains(vital, b) }), true)
	if own.isAdmitted || !downloadsAll {
		return nil
	}
	comesFirst := isAwaited
	if isVitalDownload(j) {
		comesFirst = isVitalDownload
	}
	if err := st.CheckDisk(own.blobs, d.admitted(comesFirst)...); err != nil {
		return err
	}
	own.isAdmitted = true
	if isVitalDownload(j) {
		d.stopThoseInTheWay()
		holdSpace(j, own.blobs)
	}
	return nil
}

// holdSpace keeps users' processes, which this table does not know, from taking the space of a job's download until it has started.
func holdSpace(j *Job, blobs []ztoc.BlobRef) {
	release := j.swarm.o.Store.HoldSpace(blobs)
	go func() {
		defer release()
		_, _ = j.Until(j.ctx, control.HostState.Done)
	}()
}

// admitted returns the blobs that are being downloaded for some of the jobs.
func (d *downloads) admitted(isWanted func(*Job) bool) (blobs []ztoc.BlobRef) {
	for j, dl := range d.jobs {
		if dl.isAdmitted && isWanted(j) {
			blobs = append(blobs, dl.blobs...)
		}
	}
	return blobs
}

// stopThoseInTheWay ends the downloads that do not fit beside the vital ones. A running job goes on and fetches what it reads, a command
// falls back, and a stage outside jobs fails.
func (d *downloads) stopThoseInTheWay() {
	coming := d.admitted(isVitalDownload)
	for j, dl := range d.jobs {
		if !dl.isAdmitted || isVitalDownload(j) {
			continue
		}
		if err := j.swarm.o.Store.CheckDisk(dl.blobs, coming...); err != nil {
			dl.isAdmitted = false
			j.space.stopStaging(j.space.withRemedy(err))
			continue
		}
		coming = append(coming, dl.blobs...)
	}
}
