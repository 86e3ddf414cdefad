// Package cores says how many cores a process should use. Login nodes often have hundreds, and allow each user only a few
// of them, and a few hundred threads.
package cores

import (
	"io/fs"
	"math"
	"os"
	"path"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// threadsPerCore is how many threads a user must be allowed for each core that a process uses. A core costs a mount about
// two threads. The rest is left to muster's other processes, to several starts at once, and to the user's own programs.
const threadsPerCore = 32

// WithinThreadLimit returns n, or fewer cores if "ulimit -u" or a cgroup allows too few threads for n. A Go program that
// cannot create a thread crashes.
func WithinThreadLimit(n int) int {
	threads := CgroupLimits(os.DirFS("/")).Tasks
	var limit unix.Rlimit
	if os.Getuid() != 0 && unix.Getrlimit(unix.RLIMIT_NPROC, &limit) == nil { // the kernel exempts root
		threads = min(threads, float64(limit.Cur))
	}
	return withinThreads(n, threads)
}

func withinThreads(n int, threads float64) int {
	return int(min(float64(n), math.Ceil(max(1, threads/threadsPerCore))))
}

// UseDefault sets GOMAXPROCS to the CPUs that the process may use now, within its thread limit, and to at most
// the given number.
func UseDefault(most int) {
	runtime.SetDefaultGOMAXPROCS()
	cpus := runtime.GOMAXPROCS(0)
	if n := WithinThreadLimit(min(cpus, most)); n < cpus { // otherwise the runtime keeps following the affinity and the CPU quota
		runtime.GOMAXPROCS(n)
	}
}

// Limits are the lowest limits of a process's cgroups and of their ancestors. Each is infinite if there is none.
type Limits struct {
	CPUs   float64
	Memory float64 // bytes
	Tasks  float64 // processes and threads
}

// CgroupLimits reads the limits of this process, in either cgroup version, from the node's root directory.
func CgroupLimits(root fs.FS) Limits {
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
	lower := func(limit *float64, values ...float64) {
		for _, v := range values {
			if v < *limit { // false for NaN
				*limit = v
			}
		}
	}
	l := Limits{math.Inf(1), math.Inf(1), math.Inf(1)}
	groups, _ := fs.ReadFile(root, "proc/self/cgroup")
	for line := range strings.Lines(string(groups)) {
		parts := strings.SplitN(strings.TrimSpace(line), ":", 3)
		if len(parts) < 3 {
			continue
		}
		has := func(controller string) bool {
			return parts[1] == "" || slices.Contains(strings.Split(parts[1], ","), controller) // version 2 names none
		}
		mount := path.Join("sys/fs/cgroup", parts[1])
		for dir := path.Join(mount, parts[2]); strings.HasPrefix(dir, "sys/fs/cgroup") && len(dir) >= len(mount); dir = path.Dir(dir) {
			if has("cpu") {
				lower(&l.CPUs, field(dir+"/cpu.max", 0)/field(dir+"/cpu.max", 1),
					field(dir+"/cpu.cfs_quota_us", 0)/field(dir+"/cpu.cfs_period_us", 0))
			}
			if has("memory") {
				lower(&l.Memory, field(dir+"/memory.max", 0), field(dir+"/memory.high", 0), field(dir+"/memory.limit_in_bytes", 0))
			}
			if has("pids") {
				lower(&l.Tasks, field(dir+"/pids.max", 0))
			}
		}
	}
	return l
}
