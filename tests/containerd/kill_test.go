package containerd

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"
)

// TestKills kills the agent, the mounts or containerd at some moment of a pull, a run, a commit or a removal. Whatever came of that, with everything started again
// the image can be pulled, run and removed, and nothing is left.
func TestKills(t *testing.T) {
	if !long {
		t.Skip("make e2e-long runs this")
	}
	h := newHost(t, nil)
	ref := h.push("escape")
	ctx, cancel := context.WithTimeout(t.Context(), 2*bound)
	defer cancel()
	n := 0
	run := func() (string, error) {
		n++
		return h.Ctr(ctx, "-n", "k8s.io", "run", "--rm", "--net-host", "--cgroup", "", "--snapshotter", "muster", ref, fmt.Sprint("k", n), "/bin/say")
	}
	work := []struct {
		name string
		do   func() error
	}{
		{"pull", func() error { return h.Pull(ctx, ref) }},
		{"run", func() error { _, err := run(); return err }},
		{"commit", func() error {
			_, err := h.Ctr(ctx, "-n", "k8s.io", "snapshots", "--snapshotter", "muster", "commit", "made", "changed")
			return err
		}},
		{"remove", func() error { _, err := h.Ctr(ctx, "-n", "k8s.io", "images", "rm", "--sync", ref); return err }},
	}
	kills := []struct {
		name string
		do   func()
	}{
		{"agent", func() { h.agent.Kill(); h.startAgent() }},
		{"containerd", func() { h.Node.Kill(); h.startContainerd() }},
		{"mounts", func() { h.killMounts("") }},
	}
	for range 3 {
		for _, w := range work {
			for _, k := range kills {
				if w.name != "pull" {
					h.pull(ref)
				}
				if w.name == "commit" {
					h.ctr("run", "--net-host", "--cgroup", "", "--snapshotter", "muster", ref, "changed", "/bin/say")
				}
				done := make(chan error, 1)
				go func() { done <- w.do() }()
				wait := time.Duration(rand.IntN(250)) * time.Millisecond
				time.Sleep(wait)
				k.do()
				err := <-done
				t.Logf("%s killed %v into %s: %.200v", k.name, wait, w.name, err)
				h.pull(ref)
				if out, err := run(); err != nil || !strings.Contains(out, "uid 0") {
					t.Fatalf("after that: %v %q", err, out)
				}
				if w.name == "commit" { // one of them is there: before, or after; the container's own end would take the first
					_, made := h.Ctr(ctx, "-n", "k8s.io", "snapshots", "--snapshotter", "muster", "rm", "made")
					_, changed := h.Ctr(ctx, "-n", "k8s.io", "snapshots", "--snapshotter", "muster", "rm", "changed")
					if made != nil && changed != nil {
						t.Errorf("what the container changed is lost: %v, %v", made, changed)
					}
				}
				// What containerd itself does not give back when it was killed.
				for _, l := range strings.Fields(h.ctr("leases", "ls", "-q")) {
					h.ctr("leases", "rm", l)
				}
				for _, c := range strings.Fields(h.ctr("containers", "ls", "-q")) {
					_, _ = h.Ctr(ctx, "-n", "k8s.io", "tasks", "rm", "-f", c)
					h.ctr("containers", "rm", c)
				}
				h.remove(ref)
			}
		}
	}
}
