package main

import (
	"encoding/binary"
	"fmt"
	"io"
	"runtime"
	"sync"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A usage is the time that some processes took.
type usage struct {
	start, end time.Time
	cpu        time.Duration // 0 if the kernel does not let this user count it
}

func (u usage) wall() time.Duration { return u.end.Sub(u.start) }

// measure calls f, and counts the CPU time of the processes that it starts and of all their descendants. getrusage would miss
// daemons and whatever ends with a PID namespace, which is most of a cluster's time.
func measure(f func()) usage {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	clock := unix.PerfEventAttr{Type: unix.PERF_TYPE_SOFTWARE, Config: unix.PERF_COUNT_SW_TASK_CLOCK, Bits: unix.PerfBitInherit | unix.PerfBitExcludeKernel}
	clock.Size = uint32(unsafe.Sizeof(clock))
	counter, err := unix.PerfEventOpen(&clock, 0, -1, -1, unix.PERF_FLAG_FD_CLOEXEC)
	u := usage{start: time.Now()}
	f()
	u.end = time.Now()
	if err != nil {
		return u
	}
	defer unix.Close(counter)
	var nanoseconds [8]byte
	if _, err := unix.Read(counter, nanoseconds[:]); err == nil {
		u.cpu = time.Duration(binary.NativeEndian.Uint64(nanoseconds[:]))
	}
	return u
}

// times adds up the usage of each stage. A stage's wall time lasts from the start of its first job to the end of its last.
type times struct {
	mu     sync.Mutex
	names  []string // in the order of their first result
	stages map[string]usage
}

func newTimes() *times { return &times{stages: map[string]usage{}} }

// measure adds the usage of f to a stage.
func (t *times) measure(stage string, f func() error) (err error) {
	t.add(stage, measure(func() { err = f() }))
	return err
}

func (t *times) add(stage string, u usage) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, ok := t.stages[stage]; !ok {
		t.names = append(t.names, stage)
	}
	t.stages[stage] = t.stages[stage].plus(u)
}

func (u usage) plus(other usage) usage {
	if u.start.IsZero() || other.start.Before(u.start) {
		u.start = other.start
	}
	if other.end.After(u.end) {
		u.end = other.end
	}
	u.cpu += other.cpu
	return u
}

func (t *times) print(w io.Writer) {
	t.mu.Lock()
	defer t.mu.Unlock()
	row := func(name string, u usage) {
		fmt.Fprintf(w, "%-12s %7.0fs %7.0fs\n", name, u.wall().Seconds(), u.cpu.Seconds())
	}
	fmt.Fprintf(w, "%-12s %8s %8s\n", "stage", "wall", "CPU")
	var total usage
	for _, name := range t.names {
		row(name, t.stages[name])
		total = total.plus(t.stages[name])
	}
	row("total", total)
}
