// Package containerd has images run by a real containerd through muster's snapshotter. It needs root and the Debian packages that tests/setup installs.
package containerd

import (
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	benchlab "github.com/muster-hpc/muster/tests/bench/lab"
	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/containerd/node"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/program"
)

// binary is the muster under test, built once.
var binary string

func TestMain(m *testing.M) { os.Exit(run(m)) }

// long selects more rounds and images, for make e2e-long.
var long = os.Getenv("MUSTER_LONG") != ""

func run(m *testing.M) int {
	flag.Parse()
	if testing.Short() {
		fmt.Println("skipped: needs root and containerd")
		return 0
	}
	dir, err := os.MkdirTemp("", "muster-containerd-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(dir)
	binary = filepath.Join(dir, "muster")
	if err := program.Install(binary); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return m.Run()
}

// A host has an agent and a containerd that uses it.
type host struct {
	*lab.Lab
	*node.Node
	t     testing.TB
	agent *lab.Host
	set   map[string]string // of the agent's configuration
	n     int               // containers so far

	failedRestarts int // how many of the next restarts leave containerd down
}

// bound is how long anything may take: much longer than it should, so that a busy machine is no failure.
const bound = 5 * time.Minute

func newHost(t testing.TB, set map[string]string) *host {
	t.Helper()
	l, err := lab.New(t.Context(), lab.Options{Hosts: 1, Binary: binary})
	if err != nil {
		t.Fatal(err)
	}
	h := &host{Lab: l, t: t, agent: l.Hosts[0], set: set}
	t.Cleanup(l.Close)
	t.Cleanup(h.logOnFailure)
	h.startAgent()
	h.startContainerd()
	return h
}

func (h *host) logOnFailure() {
	for _, f := range []string{h.agent.Log(), filepath.Join(h.dir(), "log")} {
		if b, _ := os.ReadFile(f); h.t.Failed() {
			h.t.Logf("%s:\n%s", f, b[max(0, len(b)-8000):])
		}
	}
}

func (h *host) dir() string { return filepath.Join(h.agent.Dir, "containerd") }

func (h *host) startAgent() {
	h.t.Helper()
	if err := h.Lab.Start(h.t.Context(), lab.StartOptions{Alone: true, Set: h.set}); err != nil {
		h.t.Fatal(err)
	}
	if h.Node != nil { // which tries again only after a while
		h.until("containerd finds the agent", func() error {
			h.n++
			key := fmt.Sprint("reach", h.n)
			if _, err := h.Ctr(h.t.Context(), "snapshots", "--snapshotter", "muster", "prepare", key); err != nil {
				return err
			}
			_, err := h.Ctr(h.t.Context(), "snapshots", "--snapshotter", "muster", "rm", key)
			return err
		})
	}
}

func (h *host) startContainerd() {
	h.t.Helper()
	var err error
	if h.Node, err = node.Start(h.t.Context(), h.agent, h.dir(), node.Options{Pause: h.Ref("pause")}); err != nil {
		h.t.Fatal(err)
	}
}

// push copies a test image to the registry.
func (h *host) push(name string) (ref string) {
	h.t.Helper()
	dir, err := images.Get(name)
	if err == nil {
		ref, err = h.Push(h.t.Context(), name, dir)
	}
	if err != nil {
		h.t.Fatal(err)
	}
	h.Origin.ResetLog()
	return ref
}

// ctr asks containerd, where the CRI has its images.
func (h *host) ctr(args ...string) string {
	h.t.Helper()
	ctx, cancel := context.WithTimeout(h.t.Context(), bound)
	defer cancel()
	out, err := h.Ctr(ctx, append([]string{"-n", "k8s.io"}, args...)...)
	if err != nil {
		h.t.Fatal(err)
	}
	return out
}

// run runs a command in a new container.
func (h *host) run(ref string, args ...string) string {
	h.t.Helper()
	h.n++
	return h.ctr(append([]string{"run", "--rm", "--net-host", "--cgroup", "", "--snapshotter", "muster", ref, fmt.Sprintf("c%d", h.n)}, args...)...)
}

func (h *host) pull(ref string) {
	h.t.Helper()
	ctx, cancel := context.WithTimeout(h.t.Context(), bound)
	defer cancel()
	if err := h.Pull(ctx, ref); err != nil {
		h.t.Fatal(err)
	}
}

// remove removes an image and waits until nothing of it is mounted.
func (h *host) remove(ref string) {
	h.t.Helper()
	for _, line := range strings.Split(h.ctr("images", "ls", "-q"), "\n") { // the CRI gives an image several names
		if line != "" {
			h.ctr("images", "rm", "--sync", line)
		}
	}
	h.until("nothing of "+ref+" is left", func() error {
		s, err := h.agent.Agent().Status(h.t.Context(), control.StatusRequest{})
		if err == nil && len(s.Jobs) > 0 {
			err = fmt.Errorf("%d images are staged", len(s.Jobs))
		}
		if err != nil {
			return err
		}
		if left := h.snapshots(); len(left) > 0 {
			return fmt.Errorf("snapshots: %v", left)
		}
		if left, _ := filepath.Glob(filepath.Join(h.agent.Store(), "state", "containerd", "snapshots", "*")); len(left) > 0 {
			return fmt.Errorf("directories: %v", left)
		}
		if out, _ := h.agent.Command("grep", "-cF", h.Lab.Dir+"/", "/proc/mounts").Output(); strings.TrimSpace(string(out)) != "0" {
			return fmt.Errorf("%s mounts", out)
		}
		return nil
	})
}

// snapshots are the names of those that containerd knows, of any kind. Among the lines that ctr prints may be warnings.
func (h *host) snapshots() (names []string) {
	h.t.Helper()
	for line := range strings.Lines(h.ctr("snapshots", "--snapshotter", "muster", "ls")) {
		if f := strings.Fields(line); len(f) > 1 && slices.Contains([]string{"Committed", "Active", "View"}, f[len(f)-1]) {
			names = append(names, f[0])
		}
	}
	return names
}

func (h *host) until(what string, f func() error) {
	h.t.Helper()
	if err := benchlab.Wait(h.t.Context(), time.Minute, f); err != nil {
		h.t.Fatalf("%s: %v", what, err)
	}
}
