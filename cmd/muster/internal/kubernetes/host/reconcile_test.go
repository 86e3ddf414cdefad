package host_test

import (
	"errors"
	"os"
	"testing"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api/apitest"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/host"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/host/hosttest"
	"github.com/muster-hpc/muster/peer"
)

const writes = "/var/lib/muster/state/containerd/snapshots/1/fs/file"

// working returns a node that uses muster, and a function that waits for some more of its service's checks.
func working(t *testing.T, failOpenAfter time.Duration) (n *hosttest.Node, await func()) {
	t.Parallel()
	n, in := hosttest.New(t), hosttest.Installation
	in.FailOpenAfter = failOpenAfter
	n.Sandbox.Store(true)
	check(t, install(t, n, in, "one"))
	if _, err := n.Status(); err == nil {
		t.Fatal("ready before the service has run")
	}
	await = watch(t, n)
	awaitStatus(t, n, nil)
	return n, await
}

func awaitStatus(t *testing.T, n *hosttest.Node, want error) {
	t.Helper()
	apitest.Eventually(t, "the node reports its state", func() bool {
		_, err := n.Status()
		return errors.Is(err, want)
	})
}

func TestOverwrittenConfigurationIsReappliedWithoutPod(t *testing.T) {
	n, _ := working(t, time.Hour)
	n.UsesMuster.Store(false)
	apitest.Eventually(t, "containerd uses muster again", n.UsesMuster.Load)
}

func TestShortOutageDoesNotFallBack(t *testing.T) {
	n, await := working(t, time.Hour)
	n.AgentDown.Store(true)
	await()
	if _, err := n.Status(); err == nil || errors.Is(err, host.ErrFellBack) || !n.UsesMuster.Load() {
		t.Errorf("status %v; containerd uses muster: %v", err, n.UsesMuster.Load())
	}
}

func TestFallbackAndReturn(t *testing.T) {
	n, await := working(t, 50*time.Millisecond)
	write(t, n.Root+writes, "kept")
	n.Users.Store(1)
	n.AgentDown.Store(true)
	awaitStatus(t, n, host.ErrFellBack)
	await()
	if n.UsesMuster.Load() || n.Read(writes) != "kept" || n.Count("systemctl restart --no-block muster-agent.service") == 0 {
		t.Fatal("containerd still uses muster, a container has lost its writes, or the agent was never restarted")
	}
	n.Users.Store(0)
	apitest.Eventually(t, "unused snapshots are deleted", func() bool { return n.Files("snapshots") == nil })
	n.AgentDown.Store(false)
	awaitStatus(t, n, nil)
	if !n.UsesMuster.Load() {
		t.Error("ready without muster")
	}
}

func TestFallbackOutlastsThePod(t *testing.T) {
	n, await := working(t, 50*time.Millisecond)
	n.AgentDown.Store(true)
	awaitStatus(t, n, host.ErrFellBack)
	in := hosttest.Installation
	in.Pod, in.FailOpenAfter = "next", time.Hour
	check(t, n.ConfigureContainerd(in))
	await()
	awaitStatus(t, n, host.ErrFellBack)
	n.AgentDown.Store(false)
	awaitStatus(t, n, nil)
}

func TestFailedConfigurationWaitsForNewPod(t *testing.T) {
	n, await := working(t, 50*time.Millisecond)
	n.Refuses.Store(true)
	n.UsesMuster.Store(false)
	apitest.Eventually(t, "it has tried three times", func() bool { return n.Installs.Load() > 3 })
	awaitStatus(t, n, host.ErrFellBack)
	await()
	attempts := n.Installs.Load()
	n.Refuses.Store(false)
	await()
	if n.Installs.Load() != attempts {
		t.Error("containerd is restarted again and again")
	}
	in := hosttest.Installation
	in.Pod = "next"
	check(t, n.ConfigureContainerd(in))
	awaitStatus(t, n, nil)
}

func TestStoppedContainerdIsLeftAlone(t *testing.T) {
	n, await := working(t, time.Millisecond)
	n.Stopped.Store(true)
	await()
	attempts := n.Installs.Load()
	await()
	if _, err := n.Status(); err == nil || !n.UsesMuster.Load() || n.Installs.Load() != attempts {
		t.Errorf("status %v, or containerd was changed", err)
	}
}

func TestLostKeysAreReplaced(t *testing.T) {
	n, _ := working(t, time.Hour)
	check(t, os.RemoveAll(n.Root+host.KeysDir))
	n.AgentDown.Store(true)
	apitest.Eventually(t, "the agent has keys", func() bool {
		id, err := peer.LoadIdentity(n.Root + host.KeysDir)
		return err == nil && id.Name() == "n1" && n.Files(peer.CAKeyFile) == nil
	})
}

func TestRemovalWithoutAgent(t *testing.T) {
	n, _ := working(t, 50*time.Millisecond)
	n.AgentDown.Store(true)
	check(t, n.RequestRemoval())
	apitest.Eventually(t, "nothing is left", func() bool { return n.Files("muster") == nil })
}

func TestRecordOfRelease(t *testing.T) {
	n := hosttest.New(t)
	write(t, n.Root+"/etc/muster/kubernetes/install.json", `{"version": 1, "namespace": "muster", "dir": "/opt/muster", "store": "/var/lib/muster",
		"mirror": "127.0.0.1:746", "snapshotter": true, "containerd": "/etc/containerd/config.toml", "containerdUnit": "containerd.service",
		"uninstallAfter": 600000000000, "configured": true}`)
	n.StartService(t)
	awaitStatus(t, n, nil)
	check(t, n.RequestRemoval())
	apitest.Eventually(t, "nothing is left", func() bool { return n.Files("muster") == nil && !n.UsesMuster.Load() })
}
