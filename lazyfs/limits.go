package lazyfs

import (
	"io/fs"
	"math"
	"os"
	"path"
	"runtime"
	"slices"
	"strconv"
	"strings"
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
	n := float64(min(cpus, maxInflaters))
	// field returns a positive number in a file, or NaN for "max", -1 and a missing file.
	field := func(file string, i int) float64 {
		text, _ := fs.ReadFile(root, file)
		if fields := strings.Fields(string(text)); i < len(fields) {
			if v, err := strconv.ParseUint(fields[i], 10, 64); err == nil && v > 0 {
				return float64(v)
			}
		}
		return math.NaN()
	}
	groups, _ := fs.ReadFile(root, "proc/self/cgroup")
	for line := range strings.Lines(string(groups)) {
		parts := strings.SplitN(strings.TrimSpace(line), ":", 3)
		if len(parts) < 3 {
			continue
		}
		if parts[1] != "" && parts[1] != "memory" && !slices.Contains(strings.Split(parts[1], ","), "cpu") {
			continue
		}
		mount := path.Join("sys/fs/cgroup", parts[1])
		for dir := path.Join(mount, parts[2]); strings.HasPrefix(dir, "sys/fs/cgroup") && len(dir) >= len(mount); dir = path.Dir(dir) {
			for _, limit := range []float64{
				field(dir+"/cpu.max", 0) / field(dir+"/cpu.max", 1),
				field(dir+"/cpu.cfs_quota_us", 0) / field(dir+"/cpu.cfs_period_us", 0),
				field(dir+"/memory.max", 0) / memoryPerInflater,
				field(dir+"/memory.high", 0) / memoryPerInflater,
				field(dir+"/memory.limit_in_bytes", 0) / memoryPerInflater,
			} {
				if limit < n { // false for NaN
					n = limit
				}
			}
		}
	}
	return int(math.Ceil(n))
}
