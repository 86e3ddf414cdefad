package agent_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/registry"
)

// Other jobs write to the same disk. The agent has set its quota while that was empty.
func TestImageThatCannotFitDoesNotFillTheDisk(t *testing.T) {
	w := newWorld(t, 40<<20) // about 20 MiB compressed
	disk := filepath.Join(w.dir, "n0")
	w.must(os.Mkdir(disk, 0o755))
	w.must(unix.Mount("disk", disk, "tmpfs", 0, "mode=755,size=100m"))
	t.Cleanup(func() { _ = unix.Unmount(disk, unix.MNT_DETACH) })
	n := w.start("n0", nil)
	stageWithFree := func(job string, mib int) control.HostState {
		w.must(os.WriteFile(disk+"/ballast", make([]byte, (100-mib)<<20), 0o600))
		return w.stage(n, 1, func(q *control.StageRequest) { q.Job, q.Ready = job, control.Mounted }).Hosts[0]
	}
	refused := stageWithFree("first", 18)
	if sent := w.proxy.Bytes(registry.Match{Method: "GET", Ref: string(w.layers[0].Digest)}); sent > 1<<20 || !strings.Contains(refused.Error, "free space") {
		t.Errorf("with 18 MiB free, %d bytes were downloaded, and the error is %q", sent, refused.Error)
	}
	if fitting := stageWithFree("second", 23); fitting.Error != "" {
		t.Errorf("with 23 MiB free: %s", fitting.Error)
	}
}
