// Package kubernetes tests muster on a real Kubernetes cluster (see package lab). The tests share one cluster of three
// nodes and run only with MUSTER_KUBERNETES=1, which "make e2e-kubernetes" sets. With MUSTER_KUBE_LAB=DIR they use the
// cluster that "kubelab up" keeps in DIR.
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

	hosts "github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/kubernetes/lab"
)

var (
	scratch string       // a directory that lasts for all tests
	running *lab.Cluster // set by the first call of cluster

	installed bool // this run has installed the chart; an attached cluster may have an older build
)

func TestMain(m *testing.M) {
	flag.Parse()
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
	if running != nil {
		if err := running.Close(); err != nil {
			fmt.Fprintln(os.Stderr, err)
			code = 1
		}
	}
	os.RemoveAll(scratch)
	os.Exit(code)
}

var startCluster = sync.OnceValue(func() (err error) {
	if dir := os.Getenv("MUSTER_KUBE_LAB"); dir != "" {
		running, err = lab.Attach(dir)
	} else {
		running, err = lab.Start(context.Background(), lab.Options{Nodes: 3, Dir: filepath.Join(scratch, "lab")})
	}
	return err
})

// cluster returns the shared cluster. A test leaves it with its three nodes. If the test fails, the nodes'
// journals are logged.
func cluster(t *testing.T) *lab.Cluster {
	t.Helper()
	if os.Getenv("MUSTER_KUBERNETES") == "" && os.Getenv("MUSTER_KUBE_LAB") == "" {
		t.Skip("needs a Kubernetes cluster: make e2e-kubernetes")
	}
	check(t, startCluster())
	t.Cleanup(func() {
		if !t.Failed() {
			return
		}
		for _, n := range running.Nodes() {
			t.Logf("%s:\n%s", n.Name, n.Journal(25, "muster*", "containerd"))
		}
	})
	return running
}

var buildMuster = sync.OnceValue(func() error { return hosts.Build(filepath.Join(scratch, "muster")) })

// musterBinary returns the path of the muster under test.
func musterBinary(t *testing.T) string {
	t.Helper()
	check(t, buildMuster())
	return filepath.Join(scratch, "muster")
}

// withChart is like cluster, with the chart installed. Unless an earlier test has left it installed, it has default values.
func withChart(t *testing.T) *lab.Cluster {
	t.Helper()
	c := cluster(t)
	if !installed || c.Get("/apis/apps/v1/namespaces/"+lab.Namespace+"/daemonsets/muster", &struct{}{}) != nil {
		check(t, c.InstallChart(t.Context(), musterBinary(t)))
		kubectl(t, c, "rollout", "status", "-n", lab.Namespace, "daemonset/muster", "--timeout=10m") // helm does not wait for all nodes
		installed = true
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
