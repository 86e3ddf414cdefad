package e2e

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/registry"
)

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
			proxy, login := front(t), newHost(t, 0)
			ref := through(proxy, coreutilsImage(t))
			proxy.Inject(blobs(""), 0, registry.Hang())
			login.env = []string{"XDG_STATE_HOME=" + login.dir, "HOME=" + login.dir, "XDG_CONFIG_HOME=" + login.dir}
			waited := func() (nodeSeconds float64) {
				var stages []struct{ WaitingNodeSeconds float64 }
				if r := login.muster("report", "7", "--json"); r.code == 0 {
					unmarshal(t, r.stdout, &stages)
				}
				for _, s := range stages {
					nodeSeconds += s.WaitingNodeSeconds
				}
				return nodeSeconds
			}

			began, nodes := time.Now(), float64(len(c.nodes))
			var tasks []*running
			for _, name := range c.nodes {
				node := newHost(t, 0)
				node.env = append([]string{
					"SLURM_JOB_ID=7", "SLURM_STEP_ID=0", "SLURM_STEP_NODELIST=" + strings.Join(c.nodes, ","), "SLURMD_NODENAME=" + name,
				}, login.env...)
				last := map[string]string{"run": "true", "pull": node.dir + "/image.sif"}[c.command]
				tasks = append(tasks, node.start(c.command, ref, last))
			}
			eventually(t, "the report shows the wait", func() bool { return waited() >= 3*nodes })
			for _, task := range tasks {
				task.Process.Signal(c.signal)
			}
			for _, task := range tasks {
				task.end(t)
			}
			most := time.Since(began).Seconds() * nodes
			if got := waited(); got < 3*nodes || got > most {
				t.Errorf("the report has %.1f node-seconds, want %.0f to %.1f", got, 3*nodes, most)
			}
			text := login.muster("report", "7", "--detail").stdout
			if strings.Count(text, "before the image was ready") != len(c.nodes) {
				t.Error(text)
			}
		})
	}
}
