package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/release"
	"github.com/muster-hpc/muster/tests/kubernetes/lab"
)

const (
	startupTaint = "startup-taint.cluster-autoscaler.kubernetes.io/muster"
	agentPID     = "systemctl show -P MainPID muster-agent"
	runtimePID   = "systemctl show -P MainPID containerd"
	removalLog   = "journalctl -q _PID=$(systemctl show -P MainPID muster-kubernetes) -b"
	clusterKeys  = "cat /etc/muster/kubernetes/keys/ca.pem /etc/muster/kubernetes/keys/gossip.keys | sha256sum"
)

// TestLifecycle takes one installation from an upgrade to its removal, with a pod on node1 that runs throughout.
func TestLifecycle(t *testing.T) {
	c := first.cluster(t)
	s := site{t, c, namespace(t, c)}
	image, _ := pushWorkload(t, c, lab.Public, 8<<20)
	private, _ := pushWorkload(t, c, lab.Token, 4<<20)
	check(t, c.Apply(t.Context(), "{apiVersion: v1, kind: Namespace, metadata: {name: "+lab.Namespace+"}}"))
	secret := unique("pull")
	s.kubectl("create", "secret", "docker-registry", secret, "-n", lab.Namespace,
		"--docker-server", lab.Token, "--docker-username", lab.User, "--docker-password", lab.Password)
	values := []string{
		"--reset-values", "--set", "prestage.images={" + image + "," + private + "},prestage.pullSecret=" + secret,
		"--set", "uninstallAfter=20s,maxUnavailable=100%,env.EXAMPLE=a%20b $(NODE_IP)",
	}
	var witness workload

	s.step("install", func(s site) {
		check(s.T, c.InstallChart(s.Context(), musterBinary(t), values...))
		s.rolledOut()
		s.inOneCluster()
		s.on("node1", `grep -qzFx 'EXAMPLE=a%20b $(NODE_IP)' /proc/$(`+agentPID+`)/environ`)
		witness = s.start("node1", image, "muster")
	})
	keys, containerd := s.on("node1", clusterKeys), s.on("node1", runtimePID)

	s.step("pods deleted", func(s site) {
		agent := s.on("node1", agentPID)
		s.kubectl("delete", "pods", "-n", lab.Namespace, "--all")
		s.rolledOut()
		s.kubectl("delete", "pods", "-n", lab.Namespace, "-l", "app=muster", "--force")
		s.rolledOut()
		if s.on("node1", agentPID) != agent {
			s.Error("the agent was restarted")
		}
		s.undisturbed(witness)
	})
	s.step("new node", func(s site) { newNode(s, keys, image, private) })

	s.step("agent killed", func(s site) {
		s.on("node1", "systemctl kill --signal KILL --kill-whom main muster-agent")
		s.start("node1", image, "muster")
		s.undisturbed(witness)
	})

	next := filepath.Join(t.TempDir(), "muster")
	s.step("upgrade", func(s site) {
		program, err := os.ReadFile(musterBinary(t))
		check(s.T, err)
		check(s.T, os.WriteFile(next, append(program, "next version"...), 0o755))

		// This agent cannot start, which must not strand the node.
		check(s.T, c.InstallChart(s.Context(), next, append(values, "--set", "config.agent.metrics=127.0.0.1:7467", "--wait=hookOnly")...))
		s.await(func() error {
			if out := s.kubectl("logs", "-n", lab.Namespace, "-l", "app=muster", "--tail=100", "--ignore-errors"); !strings.Contains(out, "were restored") {
				return errors.New(out)
			}
			return nil
		})
		s.start("node1", image, "muster")

		check(s.T, c.InstallChart(s.Context(), next, values...))
		s.rolledOut()
		// Deleting the pods shows that no mount process was started in one.
		s.kubectl("delete", "pods", "-n", lab.Namespace, "-l", "app=muster")
		s.rolledOut()
		s.undisturbed(witness)
		versions := s.on("node1", `for p in /proc/[0-9]*; do grep -qs muster.slice $p/cgroup && tail -c 12 $p/exe && echo; done; true`)
		if n := strings.Count(versions, "next version"); n < 3 || n != strings.Count(versions, "\n")+1 {
			s.Errorf("not all of the agent and its mount processes were upgraded: %q", versions)
		}
		if s.on("node1", clusterKeys) != keys || s.on("node1", runtimePID) != containerd {
			s.Error("the cluster's keys have changed, or containerd was restarted")
		}
		s.inOneCluster()
	})

	s.step("CA replaced", func(s site) {
		s.kubectl("patch", "-n", lab.Namespace, "secret", "muster-ca", "--type", "merge", "-p", `{"data":null}`)
		s.kubectl("rollout", "restart", "-n", lab.Namespace, "deployment/muster-issuer")
		s.await(func() error {
			if a, b, c := s.on("node1", clusterKeys), s.on("node2", clusterKeys), s.on("node3", clusterKeys); a == keys || a != b || a != c {
				return errors.New("not all nodes have the new keys")
			}
			return nil
		})
		s.inOneCluster()
	})

	s.step("mirror only and back", func(s site) {
		for _, snapshotter := range []string{"overlayfs", "muster"} {
			lazy := fmt.Sprint("snapshotter=", snapshotter == "muster")
			check(s.T, c.InstallChart(s.Context(), next, append(values, "--set", lazy)...))
			s.rolledOut()
			s.start("node1", image, snapshotter)
		}
		s.undisturbed(witness)
		containerd = s.on("node1", runtimePID)
	})

	s.step("reboot without the image upstream", func(s site) {
		w := s.start("node2", image, "muster")
		check(s.T, c.Delete(image))
		check(s.T, c.Node("node2").Reboot(s.Context()))
		s.await(func() error {
			if s.container(w) == w.container {
				return errors.New("the pod was not started again")
			}
			return nil
		})
		if out := s.exec(w, "cat /volume/written; sha256sum --quiet -c /data/0.sha256"); out != "kept\n" {
			s.Errorf("the volume holds %q", out)
		}
		s.start("node2", image, "muster")
		s.rolledOut()
		if strings.Contains(s.on("node2", removalLog), "removing muster") {
			s.Error("the reboot started the removal")
		}
	})

	s.step("node deselected", func(s site) {
		s.kubectl("label", "node", "node3", "muster=off")
		defer s.kubectl("label", "node", "node3", "muster-")
		s.kubectl("patch", "-n", lab.Namespace, "daemonset/muster", "--field-manager=helm", "-p", `{"spec":{"template":{"spec":{"affinity":{"nodeAffinity":
			{"requiredDuringSchedulingIgnoredDuringExecution":{"nodeSelectorTerms":[{"matchExpressions":[{"key":"muster","operator":"DoesNotExist"}]}]}}}}}}}`)
		s.kubectl("delete", "pods", "-n", lab.Namespace, "-l", "app=muster-issuer") // it may run from a mount on node3
		s.await(func() error {
			_, err := c.Node("node3").Run(s.Context(), "! grep -r 127.0.0.1:746 /etc/containerd/certs.d")
			return err
		})
		if s.on("node1", runtimePID) != containerd {
			s.Error("another node was changed")
		}
	})

	s.step("uninstall", func(s site) {
		s.rolledOut()
		_, err := c.Helm(s.Context(), "uninstall", lab.Release, "-n", lab.Namespace)
		check(s.T, err)
		removal(s, witness, image, "node2")
	})
}

// newNode adds a node as an autoscaler does, after the issuer was restarted.
func newNode(s site, keys, public, private string) {
	layerBytes := func() int64 {
		a, errA := s.c.BlobBytes(public)
		b, errB := s.c.BlobBytes(private)
		check(s.T, errors.Join(errA, errB))
		return a + b
	}
	before := layerBytes()
	node, err := s.c.AddNode(s.Context(), lab.NodeOptions{Name: unique("scaled"), Taints: []string{startupTaint + "=true:NoSchedule"}})
	check(s.T, err)
	defer func() { check(s.T, node.Remove(context.Background())) }()
	s.await(func() error {
		var n struct {
			Spec struct{ Taints []struct{ Key string } }
		}
		if err := s.c.Get("/api/v1/nodes/"+node.Name, &n); err != nil || len(n.Spec.Taints) > 0 {
			return fmt.Errorf("taints %v: %w", n.Spec.Taints, err)
		}
		return nil
	})
	log := s.on(node.Name, "cat /var/log/pods/muster_muster-*/node/*.log")
	for _, image := range []string{public, private} {
		if !strings.Contains(log, `"prestaged","image":"`+image) {
			s.Errorf("the taint was removed before %s was prestaged:\n%s", image, log)
		}
	}
	s.start(node.Name, public, "muster")
	n := layerBytes() - before
	s.Logf("the new node took %d bytes of blobs from the registry", n)
	if n > 8<<10 { // the image's config is a blob too, but far smaller than any layer
		s.Error("it took layers")
	}
	if s.on(node.Name, clusterKeys) != keys {
		s.Error("the new node has other keys than the first")
	}
	s.inOneCluster()
}

// removal checks the cluster after muster's objects were deleted. The witness runs on a muster mount on node1.
// The nodes in reboot lose power while their removal waits for pods.
func removal(s site, witness workload, image string, reboot ...string) {
	for _, node := range append(reboot, "node1") {
		s.await(func() error {
			if log := s.on(node, removalLog); !strings.Contains(log, "new pods do not use it") {
				return fmt.Errorf("containerd on %s was not switched back: %s", node, log)
			}
			return nil
		})
	}
	for _, node := range reboot {
		check(s.T, s.c.Node(node).Reboot(s.Context()))
		s.start(node, image, "overlayfs")
	}
	if strings.Contains(s.on("node1", removalLog), "has no pod of its DaemonSet") {
		s.Error("the node's pod did not notice the removal")
	}
	later := s.start("node1", image, "overlayfs")
	s.undisturbed(witness)
	s.kubectl("delete", "pods", "-n", s.ns, "-l", "name!="+later.name)
	for _, n := range s.c.Nodes() {
		s.clean(n.Name)
	}
	s.undisturbed(later)
	fresh, _ := pushWorkload(s.T, s.c, lab.Public, 1<<20)
	for _, n := range s.c.Nodes() {
		s.start(n.Name, fresh, "overlayfs")
	}
	s.deletePods()
}

// TestLifecycleOfManifest applies the rendered manifest over the released one, and deletes it.
func TestLifecycleOfManifest(t *testing.T) {
	c := first.cluster(t)
	s := site{t, c, namespace(t, c)}
	_, err := c.Helm(t.Context(), "uninstall", lab.Release, "-n", lab.Namespace, "--ignore-not-found")
	check(t, err)
	s.kubectl("delete", "namespace", lab.Namespace, "--ignore-not-found")
	apply := func(s site, manifest, binary string) (file string) {
		image, err := c.PushMuster(s.Context(), binary)
		check(s.T, err)
		text, err := os.ReadFile(manifest)
		check(s.T, err)
		file = filepath.Join(t.TempDir(), "muster.yaml")
		check(s.T, os.WriteFile(file, []byte(strings.ReplaceAll(string(text), "muster:latest", image)), 0o644))
		s.kubectl("apply", "-f", file)
		s.rolledOut()
		return file
	}
	image, _ := pushWorkload(t, c, lab.Public, 1<<20)
	var before workload

	s.step("released", func(s site) {
		for _, n := range c.Nodes() {
			s.clean(n.Name)
		}
		apply(s, release.Source(t)+"/configs/kubernetes/muster.yaml", release.Binary(t))
		before = s.start("node1", image, "muster")
	})
	var file string
	s.step("apply", func(s site) {
		file = apply(s, manifestFile, musterBinary(t))
		s.inOneCluster()
		s.undisturbed(before)
	})
	s.step("delete", func(s site) {
		witness := s.start("node1", image, "muster")
		s.kubectl("delete", "-f", file)
		removal(s, witness, image)
	})
}
