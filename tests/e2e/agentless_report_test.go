package e2e

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/registry"
)

// An agentlessStep is the first step of Slurm job 7, whose nodes share a home directory.
type agentlessStep struct {
	login *host
	names []string
	nodes []*host
}

func newAgentlessStep(t *testing.T, names ...string) *agentlessStep {
	s := &agentlessStep{login: newHost(t, 0), names: names}
	s.login.env = []string{"XDG_STATE_HOME=" + s.login.dir, "HOME=" + s.login.dir, "XDG_CONFIG_HOME=" + s.login.dir}
	for range names {
		s.nodes = append(s.nodes, newHost(t, 0))
	}
	return s
}

func (s *agentlessStep) start(args ...string) (tasks []*running) {
	for i, node := range s.nodes {
		node.env = append([]string{
			"SLURM_JOB_ID=7", "SLURM_STEP_ID=0", "SLURM_STEP_NODELIST=" + strings.Join(s.names, ","), "SLURMD_NODENAME=" + s.names[i],
		}, s.login.env...)
		tasks = append(tasks, node.start(args...))
	}
	return tasks
}

func (s *agentlessStep) waited() (nodeSeconds float64) {
	var stages []struct{ WaitingNodeSeconds float64 }
	if r := s.login.muster("report", "7", "--json"); r.code == 0 {
		unmarshal(s.login.t, r.stdout, &stages)
	}
	for _, stage := range stages {
		nodeSeconds += stage.WaitingNodeSeconds
	}
	return nodeSeconds
}

// The scheduler ends a step without agents while the registry holds back the image's data.
func TestStartThatIsKilledCounts(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		command string
		nodes   []string
		signal  syscall.Signal
	}{
		{"run", []string{"127.0.0.1"}, syscall.SIGKILL},
		{"pull", []string{"127.0.0.1"}, syscall.SIGKILL},
		{"run", []string{"127.0.0.1", "127.0.0.2"}, syscall.SIGKILL},
		{"run", []string{"127.0.0.1", "127.0.0.2"}, syscall.SIGTERM},
	} {
		t.Run(fmt.Sprint(c.command, " on ", len(c.nodes), ", ", c.signal), func(t *testing.T) {
			t.Parallel()
			proxy, step := front(t), newAgentlessStep(t, c.nodes...)
			ref := through(proxy, coreutilsImage(t))
			proxy.Inject(blobs(""), 0, registry.Hang())
			began, nodes := time.Now(), float64(len(c.nodes))
			tasks := step.start(c.command, ref, map[string]string{"run": "true", "pull": step.login.dir + "/image.sif"}[c.command])
			eventually(t, "the report shows the wait", func() bool { return step.waited() >= 3*nodes })
			for _, task := range tasks {
				task.Process.Signal(c.signal)
			}
			for _, task := range tasks {
				task.end(t)
			}
			most := time.Since(began).Seconds() * nodes
			if got := step.waited(); got < 3*nodes || got > most {
				t.Errorf("the report has %.1f node-seconds, want %.0f to %.1f", got, 3*nodes, most)
			}
			text := step.login.muster("report", "7", "--detail").stdout
			if strings.Count(text, "before the image was ready") != len(c.nodes) {
				t.Error(text)
			}
		})
	}
}

// Nodes that have the image start it by themselves, once the registry has confirmed the tag.
func TestLookupOfACachedImageCountsOnEachNode(t *testing.T) {
	t.Parallel()
	proxy, step := front(t), newAgentlessStep(t, "127.0.0.1", "127.0.0.2")
	ref := through(proxy, coreutilsImage(t))
	for _, node := range step.nodes {
		node.must("run", "--index-use=false", ref, "true")
	}
	proxy.Inject(registry.Match{Kind: registry.Manifest}, 0, registry.Delay(time.Second))
	began := time.Now()
	for _, task := range step.start("run", "--entrypoint", "/bin/sh", ref, "-c", "sleep 1") {
		if code := task.end(t); code != 0 {
			t.Fatalf("exit code %d: %s", code, task.err.String())
		}
	}
	if got, most := step.waited(), 2*(time.Since(began).Seconds()-1); got < 2 || got > most {
		t.Errorf("the report has %.1f node-seconds, want 2 to %.1f", got, most)
	}
}
