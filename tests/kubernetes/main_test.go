// Package kubernetes tests muster on a real Kubernetes cluster (see package lab). The tests share two clusters of three
// nodes and run only with MUSTER_KUBERNETES=1, which "make e2e-kubernetes" sets. With MUSTER_KUBE_LAB=DIR they all use
// the cluster that "kubelab up" keeps in DIR.
package kubernetes

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/program"
	"github.com/muster-hpc/muster/tests/kubernetes/lab"
)

// store is where muster puts its data on the lab's nodes.
const store = "/var/lib/containerd/muster"

var (
	scratch string // a directory that lasts for all tests

	// Tests that mostly wait for timeouts use the second cluster, while the others run.
	first, second = &queue{dir: "lab"}, &queue{dir: "lab2"}
)

func TestMain(m *testing.M) {
	flag.Parse()
	_ = flag.Set("test.parallel", "100") // tests that wait in a queue count too
	if testing.Short() {
		fmt.Println("skipped: needs root and Kubernetes")
		return
	}
	var err error
	if scratch, err = os.MkdirTemp("", "muster-kube-"); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	code := m.Run()
	for _, q := range []*queue{first, second} {
		if q.running == nil {
			continue
		}
		if err := q.running.Close(); err != nil {
			fmt.Fprintln(os.Stderr, err)
			code = 1
		}
	}
	os.RemoveAll(scratch)
	os.Exit(code)
}

// A queue gives one cluster to one test at a time, in the order of the tests.
type queue struct {
	dir  string        // under scratch
	last chan struct{} // closed when the last test in the queue has ended

	// Used only by the test whose turn it is.
	running   *lab.Cluster
	failure   error // of its start
	installed bool  // it has this build's chart with default values; an attached cluster may have an older build
}

// join waits for the test's turn, and returns the queue that has its cluster. A test leaves that with its three nodes. If
// the test fails, the nodes' journals are logged.
func (q *queue) join(t *testing.T) *queue {
	t.Helper()
	kept := os.Getenv("MUSTER_KUBE_LAB")
	if kept != "" {
		q = first
	} else if os.Getenv("MUSTER_KUBERNETES") == "" {
		t.Skip("needs a Kubernetes cluster: make e2e-kubernetes")
	}
	previous, ended := q.last, make(chan struct{})
	q.last = ended
	t.Cleanup(func() { close(ended) })
	t.Parallel()
	switch {
	case previous != nil:
		<-previous
	case kept != "":
		q.running, q.failure = lab.Attach(kept)
	default:
		q.running, q.failure = lab.Start(context.Background(), lab.Options{Nodes: 3, Dir: filepath.Join(scratch, q.dir)})
	}
	check(t, q.failure)
	t.Cleanup(func() {
		if !t.Failed() {
			return
		}
		pods, _ := q.running.Kubectl(context.Background(), "get", "pods", "-o", "wide", "-n", lab.Namespace)
		events, _ := q.running.Kubectl(context.Background(), "events", "--types=Warning", "-n", lab.Namespace)
		t.Log("\n" + pods + events)
		for _, n := range q.running.Nodes() {
			for _, unit := range []string{"muster-kubernetes", "muster-agent", "containerd"} { // each could crowd out the others
				t.Logf("%s on %s:\n%s", unit, n.Name, n.Journal(20, unit))
			}
		}
	})
	return q
}

// cluster returns a cluster whose installation the test may change.
func (q *queue) cluster(t *testing.T) *lab.Cluster {
	t.Helper()
	q = q.join(t)
	q.installed = false
	return q.running
}

var buildMuster = sync.OnceValue(func() error { return program.Install(filepath.Join(scratch, "muster")) })

// musterBinary returns the path of the muster under test.
func musterBinary(t *testing.T) string {
	t.Helper()
	check(t, buildMuster())
	return filepath.Join(scratch, "muster")
}

// withChart returns a cluster that has the chart, with default values.
func withChart(t *testing.T) *lab.Cluster {
	t.Helper()
	q := first.join(t)
	c := q.running
	if !q.installed {
		check(t, c.InstallChart(t.Context(), musterBinary(t)))
		kubectl(t, c, "rollout", "status", "-n", lab.Namespace, "daemonset/muster", "--timeout=10m") // helm does not wait for all nodes
		q.installed = true
	}
	_, err := c.WaitPods(t.Context(), lab.Namespace, "app=muster", len(c.Nodes()), lab.Pod.Ready)
	check(t, err)
	return c
}

// unique returns a name for Kubernetes objects and repositories that no earlier test or run has used.
func unique(prefix string) string { return prefix + "-" + strings.ToLower(rand.Text()[:6]) }

// namespace creates a namespace, and deletes it with its pods when the test ends.
func namespace(t *testing.T, c *lab.Cluster) string {
	t.Helper()
	name := unique("test")
	check(t, c.Apply(t.Context(), fmt.Sprintf(`{apiVersion: v1, kind: Namespace, metadata: {name: %[1]s}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: default, namespace: %[1]s}}`, name)))
	t.Cleanup(func() {
		ctx := context.Background()
		if t.Failed() {
			out, _ := c.Kubectl(ctx, "get", "pods,events", "-o", "wide", "-n", name)
			t.Log("\n" + out)
		}
		if _, err := c.Kubectl(ctx, "delete", "namespace", name, "--wait=false"); err != nil {
			t.Error(err)
		}
	})
	return name
}

// pushWorkload pushes a new image (see lab.Workload) to a new repository of a registry. It returns the reference and
// the total size of the layers.
func pushWorkload(t *testing.T, c *lab.Cluster, registry string, sizes ...int) (ref string, size int64) {
	t.Helper()
	ref = registry + "/" + unique("app") + ":1"
	image, err := lab.Workload(ref, sizes...)
	check(t, err)
	check(t, c.PushImage(t.Context(), ref, image))
	for _, l := range image.Layers {
		size += l.Size
	}
	return ref, size
}

func kubectl(t *testing.T, c *lab.Cluster, args ...string) string {
	t.Helper()
	out, err := c.Kubectl(t.Context(), args...)
	check(t, err)
	return out
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
