package swarm

import (
	"maps"

	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/ztoc"
)

// downloads are the jobs that need the disk's free space before they can start. Two that each fit alone would otherwise both fill it,
// and both fail.
type downloads struct {
	mu       await.Mutex
	admitted map[*Job][]ztoc.BlobRef
}

// admit fails unless the disk has room for a job's image, beside those that other jobs are waiting for. The image of a job
// that has started without it gives way to those.
func (d *downloads) admit(j *Job) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	maps.DeleteFunc(d.admitted, func(other *Job, _ []ztoc.BlobRef) bool { return other.Progress.Done() || other.ctx.Err() != nil })
	_, isAdmitted := d.admitted[j]
	if isAdmitted {
		return nil
	}
	var coming []ztoc.BlobRef
	for _, blobs := range d.admitted {
		coming = append(coming, blobs...)
	}
	st, blobs, isAwaited := j.swarm.o.Store, j.space.blobs(), j.space.awaitsDownload()
	st.SetOptional(blobs, !isAwaited)
	st.SetOptional(coming, false)
	if err := st.CheckDisk(blobs, coming...); err != nil {
		return err
	}
	if isAwaited && j.space.isVital() {
		if d.admitted == nil {
			d.admitted = map[*Job][]ztoc.BlobRef{}
		}
		d.admitted[j] = blobs
	}
	return nil
}
