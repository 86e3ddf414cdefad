package progress

import (
	"time"

	"github.com/prometheus/procfs"
)

// usage is a sample of the node's cumulative counters, or the difference between two.
type usage struct {
	write             time.Duration
	written           int64
	busy, iowait, all float64 // CPU seconds since boot
}

func (t *Tracker) usage() (u usage) {
	u.write, u.written = t.disk.Written()
	if proc, err := procfs.NewDefaultFS(); err == nil {
		stat, _ := proc.Stat()
		c := stat.CPUTotal // guest time is included in User and Nice
		u.busy, u.iowait = c.User+c.Nice+c.System+c.IRQ+c.SoftIRQ+c.Steal, c.Iowait
		u.all = u.busy + c.Iowait + c.Idle
	}
	return u
}

func (u usage) since(earlier usage) usage {
	return usage{u.write - earlier.write, u.written - earlier.written, u.busy - earlier.busy, u.iowait - earlier.iowait, u.all - earlier.all}
}

func (u usage) busyShare() float64 {
	if u.all <= 0 {
		return 0
	}
	return min(1, u.busy/u.all)
}
