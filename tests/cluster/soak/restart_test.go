package soak

import (
	"encoding/json"
	"os"
	"os/exec"
	"syscall"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// After chgrp, a new listing differs from the job's. The restarted agent has neither a cache nor a peer from which to get that.
func TestDirectoryOutlivesAgentAndCache(t *testing.T) {
	s := newSite(t)
	h, j := s.Hosts[0], job{name: "job", user: users[1], image: imageNamed("data-set"), hosts: s.Hosts[:1]}
	stdout, stderr, code := s.muster(h, j, "stage", s.ref(j.image), "--json", "--job", j.name, "--hosts", s.Names(h), "--ready", "mounted")
	var report control.Report
	if code != 0 || json.Unmarshal([]byte(stdout), &report) != nil {
		t.Fatalf("exit %d: %s", code, stderr)
	}
	defer s.unstage(j)

	s.must(exec.Command("chgrp", "-R", "0", s.Dir+"/shared").Run())
	h.Kill()
	s.must(os.Rename(h.Store(), h.Store()+".deleted"))
	for _, p := range mountProcesses(h) {
		if p.role == "server" { // it has the cached files open
			s.must(syscall.Kill(p.pid, syscall.SIGKILL))
		}
	}
	s.must(h.Start(t.Context(), s.agentOptions(0)))
	s.task(j, h, report.Hosts[0].Mount, time.Now())
}
