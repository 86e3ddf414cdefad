package mountd

import (
	"runtime"
	"runtime/debug"
	"runtime/metrics"

	"github.com/muster-hpc/muster/internal/cores"
	"github.com/muster-hpc/muster/lazyfs"
)

// A server must disturb the programs that it serves as little as possible. It limits its read-ahead, threads and
// memory, and blocks in the kernel without a timer when it is idle.
//
// All its threads have the same CPU priority. A stop-the-world pause waits for every thread to reach a safe point. A
// thread at idle priority gets 0.3% of a busy CPU, so it would delay all replies by up to a second. Background work
// that needs much CPU time belongs in a process that serves no requests, or in a cgroup, which limits
// whole processes (cgroup.go, configs/systemd). Reads for file copies use idle I/O priority (lazyfs.AtIdle).

// On a node with at most fewThreads cores, a server uses all of them. On larger nodes it leaves half to the programs that it serves.
const fewThreads, maxThreads = 8, 32

// heapLimit is the memory, in bytes, at which a server with fewThreads collects garbage. It also does so when readers have
// been quiet for a while (lazyfs), but not while a program starts, which would wait for the processor. Large decompressed
// spans are outside the heap.
const heapLimit = 56 << 20

// setRuntimeLimits configures a server's GOMAXPROCS and garbage collector.
func setRuntimeLimits() {
	n := inflaters()
	runtime.GOMAXPROCS(lazyfs.Threads(n))
	limitHeap(heapLimit * int64(max(n, fewThreads)) / fewThreads)
	debug.SetGCPercent(-1)
}

// limitHeap sets the runtime's memory limit, now and after each collection, to floor or to a quarter more than is in use.
// Small spans and large indexes can exceed a fixed limit, and the collector would then run continuously.
func limitHeap(floor int64) {
	debug.SetMemoryLimit(max(floor, memoryInUse()*5/4))
	runtime.AddCleanup(new(*byte), limitHeap, floor)
}

// memoryInUse is what counts towards the memory limit, without garbage and free space in the heap.
func memoryInUse() int64 {
	s := []metrics.Sample{
		{Name: "/memory/classes/total:bytes"},
		{Name: "/memory/classes/heap/released:bytes"},
		{Name: "/memory/classes/heap/free:bytes"},
		{Name: "/memory/classes/heap/unused:bytes"},
		{Name: "/memory/classes/heap/objects:bytes"},
		{Name: "/gc/heap/live:bytes"},
	}
	metrics.Read(s)
	total, released, free, unused := s[0].Value.Uint64(), s[1].Value.Uint64(), s[2].Value.Uint64(), s[3].Value.Uint64()
	objects, live := s[4].Value.Uint64(), s[5].Value.Uint64()
	return int64(total - released - free - unused - objects + live)
}

// inflaters returns the number of spans that a server decompresses concurrently.
func inflaters() int {
	const memoryPerInflater = 64 << 20 // its caches and its share of the heap take 27 MiB
	n := min(runtime.NumCPU(), max(fewThreads, runtime.NumCPU()/2), maxThreads)
	return cores.WithinThreadLimit(cores.WithinMemoryLimit(n, memoryPerInflater))
}
