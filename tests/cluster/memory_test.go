package cluster

import (
	"fmt"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// An image ten times the size at most doubles the agents' peak memory.
func TestMemoryWithImageSize(t *testing.T) {
	takesLong(t)
	t.Setenv("GOMAXPROCS", "2") // so that both images are large enough to use all index workers
	peak := func(mib int) (most int64) {
		c := newCluster(t, 2, 10_000)
		i, _ := c.made(fmt.Sprint("size", mib), mib)
		c.start(lab.StartOptions{})
		c.stage(c.Hosts[0], 0, i, "--hosts", c.Names(), "--ready", "complete")
		for _, h := range c.Hosts {
			_, memory := h.Usage()
			most = max(most, memory)
		}
		t.Logf("%d MiB image: %d MiB of memory", mib, most>>20)
		return most
	}
	if small, large := peak(48), peak(480); small == 0 || large > 2*small {
		t.Errorf("peak memory grew from %d to %d bytes", small, large)
	}
}
