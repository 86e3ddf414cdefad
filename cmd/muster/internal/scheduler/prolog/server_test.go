package prolog

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
)

// TestServedHooks has the agent run what it can, and the caller everything else.
func TestServedHooks(t *testing.T) {
	if testing.Short() {
		t.Skip("needs a C compiler")
	}
	dir := t.TempDir()
	ask, itself, config := filepath.Join(dir, "ask"), filepath.Join(dir, "muster"), filepath.Join(dir, "agent.yaml")
	if out, err := exec.Command("cc", "-D_GNU_SOURCE", "-DSILENCE=1", "-static", "-o", ask, "../../../../../jobhooks/slurm/spank/ask.c").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	for file, text := range map[string]string{itself: "#!/bin/sh\necho itself\n", config: "{}\n"} {
		if err := os.WriteFile(file, []byte(text), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	r := &hook.Call{ConfigFile: config}
	r.Agent.Socket, r.Hooks.Jobs = filepath.Join(dir, "agent.sock"), filepath.Join(dir, "jobs")
	ctx, cancel := context.WithCancel(t.Context())
	served := make(chan struct{})
	go func() { (&Server{Call: *r}).Serve(ctx); close(served) }()
	defer func() { cancel(); <-served }()
	hangs, err := net.Listen("unix", filepath.Join(dir, "hangs.sock"))
	if err != nil {
		t.Fatal(err)
	}
	defer hangs.Close()
	socket := hook.Socket(r.Agent.Socket)
	for {
		if c, err := net.Dial("unix", socket); err == nil {
			_ = c.Close()
			break
		}
	}
	// Installed copies of ask.c depend on these exact bytes.
	c, err := net.Dial("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	_ = c.SetDeadline(time.Now().Add(time.Minute))
	request := "muster\x00--config\x00" + config + "\x00hook\x00slurm\x00epilog\x00\x00SLURM_JOB_ID=x\x00"
	_, _ = c.Write(append(binary.NativeEndian.AppendUint32(nil, uint32(len(request))), request...))
	response, err := io.ReadAll(c)
	const golden = "muster: not the environment of this hook: SLURM_JOB_ID is \"x\"\n\x000"
	if got := strings.ReplaceAll(string(response), "\x00+", ""); err != nil || got != golden {
		t.Errorf("response %q, %v", got, err)
	}

	const wrong = "muster: not the environment of this hook"
	for _, x := range []struct{ name, socket, args, env, want string }{
		{"the agent's", socket, "--config " + config + " hook slurm epilog", "SLURM_JOB_ID=x", wrong},
		{"by way of a link", socket, "--config " + dir + "/../" + filepath.Base(dir) + "/agent.yaml hook slurm prolog", "SLURM_JOB_ID=x", wrong},
		{"a job without an image", socket, "--config " + config + " hook slurm prolog", "SLURM_JOB_ID=3 SLURM_JOB_UID=1 SLURM_JOB_GID=1 SLURM_NODELIST=n1", ""},
		{"nobody's", socket, "--config " + config + " hook secret x", "", "itself"},
		{"another configuration", socket, "hook slurm epilog", "", "itself"},
		{"a setting of its own", socket, "--config " + config + " hook slurm epilog", "MUSTER_HOOKS_JOBS=/x", "itself"},
		{"no agent", filepath.Join(dir, "none.sock"), "--config " + config + " hook slurm epilog", "", "itself"},
		{"an agent that hangs", filepath.Join(dir, "hangs.sock"), "--config " + config + " hook slurm epilog", "", "itself"},
	} {
		cmd := exec.Command(ask, append([]string{x.socket, itself}, strings.Fields(x.args)...)...)
		cmd.Env = strings.Fields(x.env)
		out, err := cmd.CombinedOutput()
		if got := strings.TrimSpace(string(out)); err != nil || !strings.HasPrefix(got, x.want) || x.want == "" && got != "" {
			t.Errorf("%s: %v, %q", x.name, err, got)
		}
	}
}
