package mountd

import (
	"runtime"
	"runtime/debug"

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

// heapLimit bounds the heap of a server with fewThreads, which inflated spans are not in, bytes. Garbage is collected when it is reached, and when readers have been quiet for
// a while (lazyfs): not while a program starts, which would wait for the processor.
const heapLimit = 56 << 20

// beQuiet sets the limits of a server.
func beQuiet() {
	runtime.GOMAXPROCS(lazyfs.Threads(inflaters()))
	debug.SetMemoryLimit(heapLimit * int64(max(inflaters(), fewThreads)) / fewThreads)
	debug.SetGCPercent(-1)
}

// inflaters is how many spans a server inflates at once.
func inflaters() int { return min(runtime.NumCPU(), max(fewThreads, runtime.NumCPU()/2), maxThreads) }
