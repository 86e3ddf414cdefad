package kubernetes

import (
	"encoding/json"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/kubernetes/lab"
)

var registries = []string{lab.Public, lab.Basic, lab.Token, lab.Cloud}

func shortName(registry string) string { return strings.Split(registry, ".")[0] }

// pullSecret creates a secret for a registry, and returns the line of a pod's spec that uses it.
func pullSecret(t *testing.T, c *lab.Cluster, ns, registry, password string) string {
	t.Helper()
	if registry == lab.Public || registry == lab.Cloud {
		return ""
	}
	name := unique("login")
	kubectl(t, c, "create", "secret", "docker-registry", name, "-n", ns,
		"--docker-server="+registry, "--docker-username="+lab.User, "--docker-password="+password)
	return "imagePullSecrets: [{name: " + name + "}]"
}

// runJob runs an indexed Job with one pod on each of three nodes, which verifies the image's data files. more are
// further lines of the pods' spec.
func runJob(t *testing.T, c *lab.Cluster, ns, name, ref string, more ...string) []lab.Pod {
	t.Helper()
	check(t, c.Apply(t.Context(), fmt.Sprintf(`
apiVersion: batch/v1
kind: Job
metadata: {name: %[1]s, namespace: %[2]s}
spec:
  parallelism: 3
  completions: 3
  completionMode: Indexed
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {job-name: %[1]s}}}
      containers: [{name: main, image: %[3]q, command: [sh, -c, "sha256sum -c /data/*.sha256"]}]
      %[4]s
`, name, ns, ref, strings.Join(more, "\n      "))))
	pods, err := c.WaitPods(t.Context(), ns, "job-name="+name, 3, func(p lab.Pod) bool { return p.Succeeded() || p.Status.Phase == "Failed" })
	check(t, err)
	nodes := map[string]bool{}
	for _, p := range pods {
		nodes[p.Spec.NodeName] = true
		if !p.Succeeded() {
			t.Fatalf("pod %s failed: %s", p.Metadata.Name, kubectl(t, c, "logs", "-n", ns, p.Metadata.Name))
		}
	}
	if len(nodes) != 3 {
		t.Fatalf("the Job ran on %v, want three nodes", nodes)
	}
	return pods
}

// waitComplete waits until the nodes' agents have all of an image, so that they download no more of it.
func waitComplete(t *testing.T, ref string, nodes ...*lab.Node) {
	t.Helper()
	repository, _, _ := strings.Cut(ref, ":")
	for _, n := range nodes {
		check(t, lab.Wait(t.Context(), 3*time.Minute, func() error {
			out, err := n.Run(t.Context(), "/opt/muster/bin/muster report --json")
			if err != nil {
				return err
			}
			var records []control.Record
			check(t, json.Unmarshal([]byte(out), &records))
			err = fmt.Errorf("%s has no record of %s", n.Name, ref)
			for _, r := range records {
				if strings.HasPrefix(r.Image, repository) {
					if r.State.Ready == control.Complete {
						return nil
					}
					err = fmt.Errorf("%s: %+v", n.Name, r.State)
				}
			}
			return err
		}))
	}
}

func TestJobPullsOnce(t *testing.T) {
	c := withChart(t)
	for _, registry := range registries {
		for _, index := range []string{"without an index", "with an index"} {
			t.Run(shortName(registry)+" "+index, func(t *testing.T) {
				ns := namespace(t, c)
				ref, size := pushWorkload(t, c, registry, 24<<20, 8<<20, 1<<20)
				if index == "with an index" {
					check(t, c.PushIndex(t.Context(), musterBinary(t), ref))
				}
				runJob(t, c, ns, "train", ref, pullSecret(t, c, ns, registry, lab.Password))
				waitComplete(t, ref, c.Nodes()...)
				pulledOnce(t, c, ref, size)
			})
		}
	}
}

func TestPrivateJobPullsOnceOnBusyCores(t *testing.T) {
	c := withChart(t)
	ns := namespace(t, c)
	ref, size := pushWorkload(t, c, lab.Token, 24<<20, 8<<20, 1<<20)
	load, _ := pushWorkload(t, c, lab.Public)
	ctx := t.Context()
	for _, n := range c.Nodes() {
		check(t, c.Apply(ctx, fmt.Sprintf(`
apiVersion: v1
kind: Pod
metadata: {name: busy-%[2]s, namespace: %[1]s, labels: {role: busy}}
spec:
  nodeName: %[2]s
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: %[3]q, command: [sh, -c, "for i in $(seq %[4]d); do while :; do :; done & done; wait"]}]
`, ns, n.Name, load, runtime.NumCPU())))
	}
	_, err := c.WaitPods(ctx, ns, "role=busy", len(c.Nodes()), lab.Pod.Ready)
	check(t, err)
	runJob(t, c, ns, "train", ref, pullSecret(t, c, ns, lab.Token, lab.Password))
	waitComplete(t, ref, c.Nodes()...)
	pulledOnce(t, c, ref, size)
}

func pulledOnce(t *testing.T, c *lab.Cluster, ref string, size int64) {
	t.Helper()
	sent, err := c.BlobBytes(ref)
	check(t, err)
	copies := float64(sent) / float64(size)
	t.Logf("the registry sent %.3f images of %d bytes", copies, size)
	if copies < 1 || copies > 1.1 {
		t.Errorf("the registry sent %.3f images, want 1 to 1.1", copies)
	}
	site{T: t, c: c}.usesMirror(ref)
}
