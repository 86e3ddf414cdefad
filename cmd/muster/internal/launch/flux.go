package launch

import (
	"strings"

	"github.com/muster-hpc/muster/jobhooks/flux"
)

// FluxAncestry returns the IDs of the jobs whose instances enclose the given job, outermost first, followed by the job's own ID. The
// path parameter is the value of FLUX_JOB_ID_PATH. It is ignored unless it ends with this job's ID.
func FluxAncestry(job flux.ID, path string) (ids []string) {
	for text := range strings.SplitSeq(trimFluxRoot(path), "/") {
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

// trimFluxRoot removes the leading slash of a job ID path and, if there is one, the name of the top instance. Flux 0.90 and later
// write "/sys/ƒA/ƒB", and earlier releases "/ƒA/ƒB". A launcher can choose a number as the name, but the path's job IDs are in F58.
func trimFluxRoot(path string) string {
	path, isAbsolute := strings.CutPrefix(path, "/")
	first, rest, _ := strings.Cut(path, "/")
	id, err := flux.ParseID(first)
	isJob := err == nil && strings.Replace(first, "ƒ", "f", 1) == id.String()
	if isAbsolute && !isJob {
		return rest
	}
	return path
}

// fluxJob returns the ID of the outermost job that a Flux task belongs to. Nested jobs count as steps of the outermost job.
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
