package e2e

import (
	"bytes"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/muster-hpc/muster/tests/registry"
)

// TestMountBesideAgent reads a user's mount through the node's agent, while first the mount's server and then the agent fail.
func TestMountBesideAgent(t *testing.T) {
	admin := newHost(t, 0)
	admin.must("agent", "init", admin.dir+"/keys", "--hosts", "n4")
	node := startMonitored(t, admin.dir+"/keys", 4)
	p := front(t)
	ref := through(p, big(t, 3))
	node.must("stage", ref, "--job", "earlier", "--ready", "complete", "--no-mount")
	node.must("unstage", "earlier")
	p.ResetLog()

	user := newHost(t, somebody)
	user.env = append(user.env, "MUSTER_AGENT_SOCKET="+node.dir+"/sock")
	dir := user.mount(ref)
	read := func(n int) {
		t.Helper()
		if b, err := user.readFile(fmt.Sprint(dir, "/data/", n)); err != nil || !bytes.Equal(b, bigBody(3, n)) {
			t.Fatalf("file %d: %d bytes, %v", n, len(b), err)
		}
	}
	read(0)
	for _, pid := range processesWith(dir) {
		if strings.HasPrefix(commandLine(pid), "muster-mountd server") {
			noError(t, syscall.Kill(pid, syscall.SIGKILL))
		}
	}
	read(bigFiles / 3)
	if sent := p.Bytes(registry.Match{Kind: registry.Blob}); sent > bigFileSize/10 {
		t.Errorf("the registry sent %d bytes of an image that the agent has", sent)
	}

	noError(t, node.agent.Process.Signal(os.Kill))
	node.stop()
	read(bigFiles - 1)
	if p.Bytes(registry.Match{Kind: registry.Blob}) < bigFileSize/2 {
		t.Error("the file was cached before the agent was killed")
	}
}

// A build that is only indexed stays out of the agent's cache, so that the first job fetches only its changed files.
func TestIndexPushBesideAgent(t *testing.T) {
	admin := newHost(t, 0)
	admin.must("agent", "init", admin.dir+"/keys", "--hosts", "n4")
	node := startMonitored(t, admin.dir+"/keys", 4)
	user := newHost(t, somebody)
	user.env = append(user.env, "MUSTER_AGENT_SOCKET="+node.dir+"/sock")
	user.must("index", "push", made(t, "indexed-beside-agent", settingsImage()))
	if cached := node.must("cache", "list").stdout; strings.Contains(cached, "indexed-beside-agent") {
		t.Errorf("the agent has cached the image: %s", cached)
	}
}
