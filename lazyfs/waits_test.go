package lazyfs_test

import (
	"os/exec"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/lazyfs"
)

// A job may be killed while its read still waits, so the wait must be reported before the read ends.
func TestUnfinishedWaitIsReported(t *testing.T) {
	var reports atomic.Int64
	var native lazyfs.Compat
	img := build(t, testSpan, true, []member{file("big", text(1, 1<<20))})
	m := mount(t, img, native, func(c *lazyfs.Config) { c.OnReadWait = func(time.Duration) { reports.Add(1) } })
	release := m.hold()
	defer release()
	reader := exec.Command("cat", m.path("big"))
	if err := reader.Start(); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "a report of the wait", func() bool { return reports.Load() > 0 })
	release()
	if err := reader.Wait(); err != nil {
		t.Error(err)
	}
}
