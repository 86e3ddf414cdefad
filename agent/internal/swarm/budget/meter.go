package budget

import (
	"runtime"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

// A meter reads cumulative CPU seconds: those that the process used, and those that its cores were idle.
type meter struct {
	cores      float64
	used, idle func() float64
}

func systemMeter() meter { return meter{float64(runtime.NumCPU()), processTime, idleTime} }

func processTime() float64 {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &t)
	return time.Duration(t.Nano()).Seconds()
}

// idleTime is 0 without /proc, which leaves the fixed share.
func idleTime() (seconds float64) {
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return 0
	}
	var allowed unix.CPUSet
	all := unix.SchedGetaffinity(0, &allowed) != nil
	stat, _ := proc.Stat()
	for i, c := range stat.CPU {
		if all || allowed.IsSet(int(i)) {
			seconds += c.Idle + c.Iowait
		}
	}
	return seconds
}
