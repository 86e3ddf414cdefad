package e2e

import (
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"
)

// The demo needs no argument, checkout, network or privilege, and ignores the node's settings.
func TestDemo(t *testing.T) {
	users := []uint32{somebody}
	if long {
		users = append(users, 0)
	}
	for _, user := range users {
		t.Run(fmt.Sprint("uid", user), func(t *testing.T) {
			h := newHost(t, user)
			h.env = []string{"MUSTER_AGENT_NAME=other", "MUSTER_AGENT_REGISTRIES=registry.example"}
			const script = `ip link set lo up && exec setpriv --reuid "$1" --regid "$1" --clear-groups "$0" demo`
			cmd := exec.Command("sh", "-c", script, binary, fmt.Sprint(user))
			cmd.Env, cmd.Dir = h.command().Env, "/"
			cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET}
			r := h.finish(cmd)
			// Four starts on one node, and one on each node of the cluster.
			if n := strings.Count(r.stdout, "read and verified 6 of 96 data files"); r.code != 0 || n != 8 {
				t.Errorf("exit code %d after %d runs of the program:\n%s%s", r.code, n, r.stdout, r.stderr)
			}
			t.Log(r.stdout, r.stderr)
		})
	}
}
