// Package cores decides how many cores a process should use. Login nodes often have hundreds of cores, but limit each user to a few
// cores and a few hundred threads.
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

// threadsPerCore converts the user's thread limit into a core limit: a process may use one core for every 32 allowed threads. Serving a
// mount takes only about two threads per core. The margin is for muster's other processes, for containers that start at the same time, and
// for the user's own programs.
const threadsPerCore = 32

// WithinThreadLimit returns how many cores the process can safely use, at most n. The result depends on the thread limits of "ulimit -u"
// and cgroups, because a Go program crashes if it cannot create a thread.
func WithinThreadLimit(n int) int {
	threads := CgroupLimits(os.DirFS("/")).Tasks
	var limit unix.Rlimit
	if os.Getuid() != 0 && unix.Getrlimit(unix.RLIMIT_NPROC, &limit) == nil { // RLIMIT_NPROC does not apply to root
		threads = min(threads, float64(limit.Cur))
	}
	return withinThreads(n, threads)
}

func withinThreads(n int, threads float64) int {
	return int(min(float64(n), math.Ceil(max(1, threads/threadsPerCore))))
}

// WithinMemoryLimit returns how many of n workers the process can run if each needs perWorker bytes of its cgroup's memory limit.
// The result is at least 1.
func WithinMemoryLimit(n int, perWorker int64) int {
	return CgroupLimits(os.DirFS("/")).Workers(n, perWorker)
}

// Workers is WithinMemoryLimit for these limits.
func (l Limits) Workers(n int, perWorker int64) int {
	return int(max(1, min(float64(n), l.Memory/float64(perWorker))))
}

// UseDefault resets GOMAXPROCS to the Go runtime's default, and then caps it at WithinThreadLimit(most).
func UseDefault(most int) {
	runtime.SetDefaultGOMAXPROCS()
	cpus := runtime.GOMAXPROCS(0)
	// Set GOMAXPROCS only if it must be lowered. Once it is set, the Go runtime no longer adapts it to the CPU affinity and quota.
	if n := WithinThreadLimit(min(cpus, most)); n < cpus {
		runtime.GOMAXPROCS(n)
	}
}

// Limits holds the lowest limits among a process's cgroups and their ancestors. A field is infinite if no cgroup sets that limit.
type Limits struct {
	CPUs   float64
	Memory float64 // bytes
	Tasks  float64 // processes and threads
}

// CgroupLimits reads this process's cgroup v1 or v2 limits. The root parameter is the node's root directory.
func CgroupLimits(root fs.FS) Limits {
	// field parses field i of a file as a positive number. It returns NaN for "max", -1 or a missing file.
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
			if v < *limit { // a NaN compares as false, and so leaves the limit unchanged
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
			return parts[1] == "" || slices.Contains(strings.Split(parts[1], ","), controller) // cgroup v2 lists no controllers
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
