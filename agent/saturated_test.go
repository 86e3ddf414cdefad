package agent_test

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"testing"
)

// saturate keeps every core busy with several processes until the test ends.
func saturate(t *testing.T) {
	const perCore = 8
	for range perCore * runtime.NumCPU() {
		load := exec.Command("sh", "-c", "while :; do :; done")
		load.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		if err := load.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			_ = load.Process.Kill()
			_ = load.Wait()
		})
	}
}

// Nodes that are starved of CPU do not take each other for slow, and so do not fetch the image again.
func TestSaturatedNodesShareOnePull(t *testing.T) {
	if testing.Short() || os.Getenv("MUSTER_LONG") == "" {
		t.Skip("takes minutes: set MUSTER_LONG=1")
	}
	const nodes, runs = 16, 20
	saturate(t)
	for run := range runs {
		t.Run(fmt.Sprint(run), func(t *testing.T) {
			w := newWorld(t, 12<<20, 5<<20, 1<<20)
			swarm := w.swarm(nodes, nil)
			if r := w.stage(swarm[0], nodes, nil); r.Failed > 0 {
				t.Errorf("%d nodes failed", r.Failed)
			}
			w.originBytes(1.05)
		})
	}
}
