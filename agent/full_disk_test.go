package agent_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

// startOnSmallDisk starts an agent, which sets its quota while the disk is empty. leaveFree then adds other jobs' files.
func (w *world) startOnSmallDisk() (_ *node, leaveFree func(mib int)) {
	disk := filepath.Join(w.dir, "n0")
	w.must(os.Mkdir(disk, 0o755))
	w.must(unix.Mount("disk", disk, "tmpfs", 0, "mode=755,size=100m"))
	w.t.Cleanup(func() { _ = unix.Unmount(disk, unix.MNT_DETACH) })
	return w.start("n0", nil), func(mib int) { w.must(os.WriteFile(disk+"/ballast", make([]byte, (100-mib)<<20), 0o600)) }
}

func TestImageThatCannotFitDoesNotFillTheDisk(t *testing.T) {
	w := newWorld(t, 40<<20) // about 20 MiB compressed
	n, leaveFree := w.startOnSmallDisk()
	stageWithFree := func(job string, mib int) control.HostState {
		leaveFree(mib)
		return w.stage(n, 1, func(q *control.StageRequest) { q.Job, q.Ready = job, control.Mounted }).Hosts[0]
	}
	refused := stageWithFree("first", 18)
	if sent := w.proxy.Bytes(registry.Match{Method: "GET", Ref: string(w.layers[0].Digest)}); sent > 1<<20 || !strings.Contains(refused.Error, "its disk has room for") {
		t.Errorf("with 18 MiB free, %d bytes were downloaded, and the error is %q", sent, refused.Error)
	}
	if fitting := stageWithFree("second", 23); fitting.Error != "" {
		t.Errorf("with 23 MiB free: %s", fitting.Error)
	}
}

func TestIndexedImageThatCannotFitStartsWithoutItsDownload(t *testing.T) {
	w := newWorld(t, 40<<20)
	w.index()
	n, leaveFree := w.startOnSmallDisk()
	leaveFree(18)
	w.proxy.ResetLog()
	w.proxy.SetRate(2 << 20)
	if h := w.stage(n, 1, func(q *control.StageRequest) { q.Job, q.Ready = "job", control.Mounted }).Hosts[0]; h.Error != "" {
		t.Fatal(h.Error)
	}
	w.until(func() bool {
		s, err := n.client.Status(t.Context(), control.StatusRequest{Job: "job"})
		return err == nil && strings.Contains(s.Jobs[0].State.Incomplete, "its disk has room for")
	})
	if sent := w.proxy.Bytes(registry.Match{Method: "GET"}); sent > 15<<20 {
		t.Errorf("with 18 MiB free, %d bytes were downloaded", sent)
	}
	w.must(n.readAndDiscard(control.ReadRequest{Job: agent.OrderID("job", w.image), Blob: w.layers[0], Range: ztoc.Range{Start: w.size - 1<<20, End: w.size}}))
}

func TestBackgroundDownloadGivesWayToAJobThatWaits(t *testing.T) {
	w := newWorld(t, 40<<20)
	w.index()
	lazy, other := w.image, w.pushImage("b:1", layer(t, 2, 40<<20))
	n, leaveFree := w.startOnSmallDisk()
	leaveFree(32) // enough for either image
	w.proxy.SetRate(2 << 20)
	if h := w.stage(n, 1, func(q *control.StageRequest) { q.Job, q.Ready, q.Here = "lazy", control.Mounted, true }).Hosts[0]; h.Error != "" {
		t.Fatal(h.Error)
	}
	waiting := w.stage(n, 1, func(q *control.StageRequest) { q.Job, q.Image, q.Here = "waiting", other, true }).Hosts[0]
	if waiting.Error != "" {
		t.Error(waiting.Error)
	}
	w.must(n.readAndDiscard(control.ReadRequest{Job: agent.OrderID("lazy", lazy), Blob: w.layers[0], Range: ztoc.Range{Start: w.size - 1<<20, End: w.size}}))
}
