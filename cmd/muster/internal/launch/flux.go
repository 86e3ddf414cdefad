package launch

import (
	"strings"

	"github.com/muster-hpc/muster/jobhooks/flux"
)

// FluxAncestry returns the IDs of the jobs whose instances enclose a job, from the outermost, and then the job's own. path is
// the value of FLUX_JOB_ID_PATH, which is ignored unless it is about this job.
func FluxAncestry(job flux.ID, path string) (ids []string) {
	for text := range strings.SplitSeq(strings.TrimPrefix(path, "/"), "/") {
		id, err := flux.ParseID(text)
		if err != nil {
			return []string{job.String()}
		}
		ids = append(ids, id.String())
	}
	if ids[len(ids)-1] != job.String() {
		return []string{job.String()}
	}
	return ids
}

// fluxJob returns the ID of the outermost job that a task of Flux belongs to. The jobs inside that one count as its steps.
func (e Environment) fluxJob() (id, step string) {
	own, err := flux.ParseID(e.Get("FLUX_JOB_ID"))
	if err != nil {
		return "", ""
	}
	ids := FluxAncestry(own, e.Get("FLUX_JOB_ID_PATH"))
	return ids[0], strings.Join(ids[1:], ".")
}

// PMILibrary returns the host's library through which Open MPI 4 reaches Flux, or "".
func (e Environment) PMILibrary() string { return e.Get("FLUX_PMI_LIBRARY_PATH") }
