// Package memlimit finds out how much more memory this process may allocate. Go cannot recover from a failed
// allocation, so large ones have to be refused beforehand.
package memlimit

import (
	"io/fs"
	"math"
	"os"
	"path"
	"runtime/metrics"
	"strconv"
	"strings"
)

// Headroom is the memory left under the tightest limit.
type Headroom struct {
	Bytes int64
	Limit string // names the limit, for messages
}

// mountReserve is kept free under ulimit -d and -v for the buffers of a mount: the heap never unmaps what it has used.
const mountReserve = 64 << 20

// Available considers the process's resource limits, its cgroups and the node's free memory.
func Available() Headroom {
	heap := []metrics.Sample{{Name: "/memory/classes/heap/free:bytes"}, {Name: "/memory/classes/heap/released:bytes"}}
	metrics.Read(heap)
	return read(os.DirFS("/"), int64(heap[0].Value.Uint64()+heap[1].Value.Uint64())-mountReserve)
}

// read does the work of Available. reusable is added to what the resource limits leave.
func read(root fs.FS, reusable int64) Headroom {
	h := Headroom{Bytes: math.MaxInt64}
	// number returns the value after key in a file, or 0 if it is missing or unlimited.
	number := func(file, key string) int64 {
		text, _ := fs.ReadFile(root, file)
		for line := range strings.Lines(string(text)) {
			rest, ok := strings.CutPrefix(line, key)
			if fields := strings.Fields(rest); ok && len(fields) > 0 {
				n, _ := strconv.ParseInt(fields[0], 10, 64)
				return n
			}
		}
		return 0
	}
	consider := func(name string, limit, used int64) {
		if left := max(0, limit-max(0, used)); limit > 0 && left < h.Bytes {
			h = Headroom{left, name}
		}
	}
	const limits, status, meminfo = "proc/self/limits", "proc/self/status", "proc/meminfo"
	consider("the node's free memory", (number(meminfo, "MemAvailable:")+number(meminfo, "SwapFree:"))<<10, 0)
	consider("ulimit -d", number(limits, "Max data size"), number(status, "VmData:")<<10-reusable)
	consider("ulimit -v", number(limits, "Max address space"), number(status, "VmSize:")<<10-reusable)

	groups, _ := fs.ReadFile(root, "proc/self/cgroup")
	for line := range strings.Lines(string(groups)) {
		mount, limit, used, shared := "sys/fs/cgroup", "memory.max", "anon ", "shmem " // the rest of the page cache can be reclaimed
		group, ok := strings.CutPrefix(line, "0::")
		if !ok {
			mount, limit, used, shared = "sys/fs/cgroup/memory", "memory.limit_in_bytes", "total_rss ", "total_shmem "
			_, group, ok = strings.Cut(line, ":memory:")
		}
		for dir := path.Join(mount, strings.TrimSpace(group)); ok && strings.HasPrefix(dir, mount); dir = path.Dir(dir) {
			consider("the cgroup's memory limit", number(dir+"/"+limit, ""), number(dir+"/memory.stat", used)+number(dir+"/memory.stat", shared))
		}
	}
	return h
}
