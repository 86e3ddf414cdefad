package lazyfs

import (
	"io/fs"
	"math"
	"os"
	"runtime"

	"github.com/muster-hpc/muster/internal/cores"
)

const (
	maxInflaters = 32 // as for the agent's mounts
	// memoryPerInflater is the cgroup memory that justifies one decompressor, whose caches take 20 MiB.
	memoryPerInflater = 256 << 20
)

// DefaultInflaters is the number of decompressors for a mount that runs among its user's own processes: one for each CPU
// that they may use, within their memory limit. Login nodes often allow a user a few of their hundreds of CPUs.
func DefaultInflaters() int { return inflatersFor(os.DirFS("/"), runtime.GOMAXPROCS(0)) }

// inflatersFor applies the limits of the process's cgroups and of their ancestors, in either cgroup version.
func inflatersFor(root fs.FS, cpus int) int {
	limits := cores.CgroupLimits(root)
	usable := math.Ceil(min(float64(cpus), maxInflaters, limits.CPUs))
	limits.Memory += memoryPerInflater - 1 // rounds up
	return limits.Workers(int(usable), memoryPerInflater)
}
