package progress

import (
	"time"

	"github.com/muster-hpc/muster/internal/cpuload"
)

// usage is a sample of the node's cumulative counters.
type usage struct {
	write   time.Duration
	written int64
	cpu     cpuload.Sample
}

func (t *Tracker) usage() usage {
	write, written := t.disk.Written()
	return usage{write, written, cpuload.Now()}
}
