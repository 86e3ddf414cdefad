package kubernetes

import (
	"fmt"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/kubernetes/lab"
)

// Without muster, a pod that lacks the secret gets a private image only from its own node, and only if its pull policy
// allows that.
func TestPodWithoutSecret(t *testing.T) {
	c := withChart(t)
	holder, other := c.Nodes()[0], c.Nodes()[1]
	for _, registry := range []string{lab.Basic, lab.Token} {
		t.Run(shortName(registry), func(t *testing.T) {
			ctx, ns := t.Context(), namespace(t, c)
			ref, _ := pushWorkload(t, c, registry, 1<<20)
			check(t, c.PushIndex(ctx, musterBinary(t), ref))
			pod := func(name, label string, node *lab.Node, ref, policy, secret string) string {
				return fmt.Sprintf(`---
apiVersion: v1
kind: Pod
metadata: {name: %s, namespace: %s, labels: {access: %s}}
spec:
  nodeName: %s
  restartPolicy: Never
  containers: [{name: main, image: %q, imagePullPolicy: %s, command: [sha256sum, -c, /data/0.sha256]}]
  %s
`, name, ns, label, node.Name, ref, policy, secret)
			}
			right, wrong := pullSecret(t, c, ns, registry, lab.Password), pullSecret(t, c, ns, registry, "wrong")
			check(t, c.Apply(ctx, pod("owner", "allowed", holder, ref, "Always", right)))
			owner, err := c.WaitPods(ctx, ns, "access=allowed", 1, lab.Pod.Succeeded)
			check(t, err)
			waitComplete(t, ref, holder)
			byDigest := owner[0].Status.ContainerStatuses[0].ImageID

			denied := []string{
				pod("holder-tag", "denied", holder, ref, "Always", ""),
				pod("holder-digest", "denied", holder, byDigest, "Always", ""),
				pod("holder-wrong", "denied", holder, byDigest, "Always", wrong),
				pod("other-tag", "denied", other, ref, "IfNotPresent", ""),
				pod("other-digest", "denied", other, byDigest, "IfNotPresent", ""),
				pod("other-wrong", "denied", other, byDigest, "IfNotPresent", wrong),
			}
			check(t, c.Apply(ctx, strings.Join(denied, "")))
			_, err = c.WaitPods(ctx, ns, "access=denied", len(denied), func(p lab.Pod) bool {
				if p.Status.Phase != "Pending" {
					t.Fatalf("pod %s got the image: %+v", p.Metadata.Name, p.Status)
				}
				s := p.Status.ContainerStatuses
				return len(s) > 0 && (s[0].State.Waiting.Reason == "ErrImagePull" || s[0].State.Waiting.Reason == "ImagePullBackOff")
			})
			check(t, err)
			kubectl(t, c, "delete", "pods", "-n", ns, "-l", "access=denied", "--force")

			// A pod in the node's network can reach the mirror.
			log, err := c.Requests(ref)
			check(t, err)
			paths := map[string]bool{}
			for _, r := range log {
				if r.Status < 300 && r.Ref != "" {
					paths[r.Path+"?ns="+registry] = true
				}
			}
			if len(paths) < 3 {
				t.Fatalf("the registry has served only %v", paths)
			}
			for _, node := range []*lab.Node{holder, other} {
				for path := range paths {
					if status := askMirror(t, node, path); status < 400 {
						t.Errorf("%s: the mirror answers %d to %s without credentials", node.Name, status, path)
					}
				}
			}

			// The refusals do not affect a pod that has the secret.
			check(t, c.Apply(ctx, pod("colleague", "allowed", other, ref, "Always", right)))
			_, err = c.WaitPods(ctx, ns, "access=allowed", 2, lab.Pod.Succeeded)
			check(t, err)
		})
	}
}

// askMirror returns the status of an anonymous request to a node's mirror.
func askMirror(t *testing.T, node *lab.Node, path string) (status int) {
	t.Helper()
	const script = `exec 3<>/dev/tcp/127.0.0.1/746; printf 'GET %s HTTP/1.0\r\nHost: localhost\r\n\r\n' "$0" >&3; head -n 1 <&3`
	out, err := node.Command(t.Context(), "bash", "-ec", script, path).Output()
	check(t, err)
	_, err = fmt.Sscanf(string(out), "HTTP/1.0 %d", &status)
	check(t, err)
	return status
}
