package e2e

import (
	"net"
	"net/http"
	"os"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
)

// TestHealth breaks a node, and asks 'muster health', /healthz and 'muster status --cluster' about it.
func TestHealth(t *testing.T) {
	admin := newHost(t, 0)
	admin.must("agent", "init", admin.dir+"/keys", "--hosts", "n3")
	n := newMonitored(t, admin.dir+"/keys", 3)
	// All test binaries share a process group, where a SIGCONT for another test's process would resume the frozen agent.
	n.agent.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	n.start(t)
	check := func(state string, code int, cause string) {
		t.Helper()
		if r := n.muster("health"); r.code != code || !strings.Contains(r.stdout, cause) || strings.Count(r.stdout+r.stderr, "\n") != 1 {
			t.Errorf("%s: health: %+v", state, r)
		}
		if code == 8 {
			return
		}
		response, err := http.Get("http://" + n.ip + ":9464/healthz")
		noError(t, err)
		noError(t, response.Body.Close())
		if (response.StatusCode == http.StatusOK) != (code == 0) {
			t.Errorf("%s: /healthz: %s", state, response.Status)
		}
		if r := n.muster("status", "--hosts", "n3"); r.code != min(code, 1) || code != 0 && !strings.Contains(r.stdout, cause) {
			t.Errorf("%s: status: %+v", state, r)
		}
	}
	cancelled, err := net.Dial("tcp", n.ip+":7464")
	noError(t, err)
	noError(t, cancelled.Close())
	check("working", 0, "ok")
	if got := n.metric(`muster_peer_refused_total{reason="handshake"}`); got != 0 {
		t.Errorf("a peer that hung up counts as %v refusals", got)
	}
	noError(t, os.RemoveAll(n.store+"/tmp"))
	noError(t, os.WriteFile(n.store+"/tmp", nil, 0o600))
	check("unusable cache", 1, "not a directory")
	noError(t, os.RemoveAll(n.store))
	check("deleted cache", 0, "ok")
	noError(t, n.agent.Process.Signal(syscall.SIGSTOP))
	// The other threads run on until the one that got the signal has left its system call.
	noError(t, unix.Waitid(unix.P_PID, n.agent.Process.Pid, new(unix.Siginfo), unix.WSTOPPED, nil))
	check("frozen agent", 8, "no agent answers")
	noError(t, n.agent.Process.Signal(syscall.SIGCONT))
	n.stop()
	check("stopped agent", 8, "no agent answers")
}
