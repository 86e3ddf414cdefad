package flux

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/internal/scenarios"
	"github.com/muster-hpc/muster/tests/internal/site"
	"github.com/muster-hpc/muster/tests/registry"
)

// testScenarios runs the list on real Flux. Two users take turns.
func testScenarios(in *instance) {
	current, next := "ada", "bob"
	scenarios.Site{
		IsFlux: true, Muster: "muster",
		Push: func(name, layout string) (string, error) { return in.Push(in.t.Context(), name, layout) },
		Shell: func(script string) (string, error) {
			current, next = next, current
			return in.run(in.Hosts[0], AsUser(current)+`sh -c "$0"`, script)
		},
		IsIdle: func() bool {
			_, err := in.run(in.Hosts[0], "flux queue idle --timeout=2s")
			return err == nil
		},
		CheckClean: func(t *testing.T) {
			for _, h := range in.Hosts[1:] {
				left, _ := in.run(h, "find /run/muster/jobs /run/lab/containers -mindepth 1; grep /run/muster/mounts/ /proc/mounts")
				if left != "" {
					t.Errorf("left on %s: %s", h.Name, left)
				}
			}
		},
	}.Run(in.t)
}

// TestRecordedScenarios runs the list with the real hooks, plug-in and agent, and with testdata/replay.py in place of Flux.
func TestRecordedScenarios(t *testing.T) {
	n := newNode(t)
	const prepare = `install -D testdata/replay.py $0/replay/flux; install -m 644 testdata/*.json $0; install -d -m 777 $0/queue $0/state`
	if r := n.run(exec.Command("sh", "-ec", prepare, n.dir)); r.code != 0 {
		t.FailNow()
	}
	scenarios.Site{
		IsFlux: true, OneNode: true, Muster: binary + " --config " + n.path("agent.yaml"),
		Push: func(name, layout string) (string, error) {
			ref := n.reg.Addr + "/" + name + ":latest"
			_, err := registry.Push(t.Context(), ref, layout, "")
			return ref, err
		},
		Shell: func(script string) (string, error) { return site.Output(n.replayCommand(script)) },
		IsIdle: func() bool {
			queued, _ := os.ReadDir(n.path("queue"))
			for _, job := range queued {
				n.replay(job.Name())
			}
			return len(queued) == 0
		},
		CheckClean: func(t *testing.T) { (&node{t: t, dir: n.dir}).gone() },
	}.Run(t)
}

// replayCommand returns a command that runs a script as the user.
func (n *node) replayCommand(script string) *exec.Cmd {
	cmd := exec.Command("sh", "-ec", script)
	cmd.Dir = n.path("home")
	cmd.Env = []string{
		"PATH=" + n.path("replay") + ":/usr/bin:/bin", "HOME=" + cmd.Dir, "LANG=C.UTF-8", "REPLAY=" + n.dir,
		"REPLAY_SHELL=" + filepath.Dir(built) + "/shell", "CONF_muster=" + binary, "CONF_config=" + n.path("agent.yaml"),
	}
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: user, Gid: user}}
	return cmd
}

// replay runs a queued batch job between its prolog and its epilog.
func (n *node) replay(id string) {
	defer os.Remove(n.path("queue/" + id))
	var info struct{ Jobspec json.RawMessage }
	if err := json.Unmarshal([]byte(n.read("queue/"+id)), &info); err != nil {
		n.t.Error(err)
	}
	n.write("answers/jobspec", string(info.Jobspec))
	hook := func(name string) *exec.Cmd {
		cmd := n.hook(n.t.Context(), name, true)
		cmd.Env = append(cmd.Env, "FLUX_JOB_ID="+id)
		return cmd
	}
	for _, cmd := range []*exec.Cmd{hook("prolog"), n.replayCommand("flux shell $REPLAY/queue/" + id), hook("epilog")} {
		out, err := site.Output(cmd)
		if err != nil {
			n.t.Errorf("%v: %v: %s", cmd, err, out)
		}
	}
}
