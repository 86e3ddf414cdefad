package soak

import (
	"slices"
	"syscall"
	"testing"
	"time"
)

// An idle mount ends when its parent loses the connection to the agent. A replaced parent has none.
func TestIdleMountThatOutlivesTheAgent(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	h := s.Hosts[0]
	s.run(job{name: "job", user: users[0], image: model, hosts: s.Hosts[:1], ready: "complete", mustStart: true})
	s.must(h.Signal(syscall.SIGSTOP))
	parentOtherThan := func(pid int) int {
		for end := time.Now().Add(hang); time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
			all := mountProcesses(h)
			if i := slices.IndexFunc(all, func(p mountProcess) bool { return p.role == "parent" && p.pid != pid }); i >= 0 {
				return all[i].pid
			}
		}
		t.Fatal("the idle mount has no parent")
		return 0
	}
	first := parentOtherThan(0)
	s.must(syscall.Kill(first, syscall.SIGKILL))
	parentOtherThan(first)
	h.Kill()
	s.must(h.Start(t.Context(), s.agentOptions(0)))
	s.checkNothingLeft()
}
