package mountd

import (
	"runtime"
	"runtime/debug"
	"runtime/metrics"

	"github.com/muster-hpc/muster/lazyfs"
)

// What keeps a server out of the way of the programs that it serves: it does what it is asked for and little ahead of that, on
// few threads, with little memory, and sleeps in the kernel otherwise, without a timer.
//
// No thread of it has a lower priority than another. Go's runtime stops all threads together now and then, and each has to reach
// a place for that: one at idle priority on a busy processor gets three thousandths of it, and would hold up every answer for up
// to a second. What nobody waits for, such as completing an image, belongs to a process that answers nobody, or into a control
// group, which bounds whole processes (group.go, configs/systemd). Reading to make copies is last at the disk (lazyfs.AtIdle).

// A server uses all cores of a node with up to fewThreads. On larger ones it leaves half to the programs that it serves.
const fewThreads, maxThreads = 8, 32

// heapLimit is the memory, in bytes, at which a server with fewThreads collects garbage. It also does so when readers have
// been quiet for a while (lazyfs), but not while a program starts, which would wait for the processor. Large decompressed
// spans are outside the heap.
const heapLimit = 56 << 20

// beQuiet sets the limits of a server.
func beQuiet() {
	runtime.GOMAXPROCS(lazyfs.Threads(inflaters()))
	limitHeap(heapLimit * int64(max(inflaters(), fewThreads)) / fewThreads)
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

// inflaters is how many spans a server inflates at once.
func inflaters() int { return min(runtime.NumCPU(), max(fewThreads, runtime.NumCPU()/2), maxThreads) }
