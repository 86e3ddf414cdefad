package lazyfs

import (
	"runtime"

	"golang.org/x/sys/unix"
)

// AtIdle runs f in the idle I/O scheduling class, so that f uses the disk only when nothing else does. Use it only for
// work that nothing will ever wait for.
//
// The CPU priority is unchanged, because a thread that is starved of CPU would prolong every stop-the-world pause.
func AtIdle(f func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // never unlocked, so that the thread exits with this goroutine
		// If the kernel or the I/O scheduler does not support priorities, f runs normally.
		_, _, _ = unix.RawSyscall(unix.SYS_IOPRIO_SET, ioprioThread, 0, ioprioIdle)
		f()
	}()
	<-done
}

// From include/uapi/linux/ioprio.h.
const (
	ioprioThread = 1       // IOPRIO_WHO_PROCESS; 0 is the calling thread
	ioprioIdle   = 3 << 13 // IOPRIO_CLASS_IDLE
)
