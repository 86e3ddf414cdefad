// Package cpuload measures how busy the CPUs have been between two moments.
package cpuload

import (
	"runtime"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
)

// A Sample holds the cumulative CPU times of the node and of this process.
type Sample struct {
	at                time.Time
	busy, iowait, all float64 // the node's CPU seconds since boot
	own               time.Duration
	cores             int // that the process may use
}

// A Load holds shares of the CPU time of a period, from 0 to 1.
type Load struct {
	Busy, IOWait float64 // of the node's CPUs
	Own          float64 // what this process has used of the cores that it may use
}

// Now takes a sample. Times that cannot be read are zero.
func Now() Sample {
	s := Sample{at: time.Now(), cores: runtime.GOMAXPROCS(0)}
	if proc, err := procfs.NewDefaultFS(); err == nil {
		stat, _ := proc.Stat()
		c := stat.CPUTotal // guest time is included in User and Nice
		s.busy, s.iowait = c.User+c.Nice+c.System+c.IRQ+c.SoftIRQ+c.Steal, c.Iowait
		s.all = s.busy + c.Iowait + c.Idle
	}
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // cannot fail with these arguments
	s.own = time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
	return s
}

// Since returns the load between an earlier sample and s.
func (s Sample) Since(earlier Sample) Load {
	all, available := s.all-earlier.all, s.at.Sub(earlier.at).Seconds()*float64(earlier.cores) // a mount raises GOMAXPROCS for its blocked threads
	return Load{
		Busy: share(s.busy-earlier.busy, all), IOWait: share(s.iowait-earlier.iowait, all),
		Own: share((s.own - earlier.own).Seconds(), available),
	}
}

func share(part, whole float64) float64 {
	if whole <= 0 {
		return 0
	}
	return min(max(part/whole, 0), 1)
}
