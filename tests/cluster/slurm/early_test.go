package slurm_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
)

// TestEarly has nodes begin with images before the jobs that want them: on nodes that are busy still, and on one that boots for its job.
func TestEarly(t *testing.T) {
	onEachSlurm(t, slurm.Options{
		Nodes: 3, Cloud: 1,
		Conf: "ResumeProgram=@DIR@/etc/resume\nSuspendProgram=/bin/true\nSuspendTime=3600\nSuspendTimeout=5\nResumeTimeout=300\nSlurmctldParameters=idle_on_node_suspend\n",
		// A site's own, which starts machines, with the line at its end that install asks for.
		Files: map[string]string{"resume": "#!/bin/sh\necho \"$1\" >>@DIR@/wanted\n@DIR@/etc/hooks/resume \"$@\" >@DIR@/resume.out 2>&1\n"},
	}, testEarly)
}

func testEarly(c *cluster) {
	home := c.Users[0].Home
	// begun waits until a node's agent has begun with a job that nobody has claimed there.
	begun := func(id string, h *lab.Host) {
		c.t.Helper()
		c.must(c.Await(c.t.Context(), bound, "job at "+h.Name, func() bool {
			out, err := c.Muster(h, "status", "--json")
			return err == nil && strings.Contains(out, `"slurm-`+id)
		}))
	}

	c.run("the next job's image comes while its nodes are busy", func() {
		ref := c.shell("next")
		busy, _ := c.batch("#SBATCH -N2 --exclusive -w h1,h2 -t 5", "while [ ! -e "+home+"/go ]; do sleep 0.1; done")
		c.until(busy, "JobState=RUNNING")
		id, out := c.batch("#SBATCH -N2 --exclusive -w h1,h2 -t 5 --image="+ref, "srun sh -c '"+which+"'")
		c.must(c.Await(c.t.Context(), bound, "plan of Slurm's", func() bool {
			out, err := c.Slurm("squeue", "-h", "-j", id, "-o", "%Y")
			return err == nil && strings.TrimSpace(out) == "h[1-2]"
		}))
		stop := c.watch()
		defer stop()
		begun(id, c.Nodes[0])
		begun(id, c.Nodes[1])
		c.until(id, "JobState=PENDING")
		c.must(os.WriteFile(home+"/go", nil, 0o644))
		c.same(c.finished(id, out), "h1 next", "h2 next")
	})

	c.run("a node that boots for a job", func() {
		ref, h := c.shell("boots"), c.Nodes[2]
		file := filepath.Join(c.Dir, "etc", "hosts")
		hosts, err := os.ReadFile(file)
		c.must(err)
		lines := slices.DeleteFunc(strings.SplitAfter(string(hosts), "\n"), func(l string) bool { return strings.HasSuffix(l, " "+h.Name+"\n") })
		c.must(os.WriteFile(file, []byte(strings.Join(lines, "")), 0o644)) // machines in a cloud get their names when they are made
		id, out := c.batch("#SBATCH -N1 -w h3 --image="+ref, "srun sh -c '"+which+"'")
		c.must(c.Await(c.t.Context(), bound, "call of ResumeProgram", func() bool {
			b, _ := os.ReadFile(filepath.Join(c.Dir, "wanted"))
			return string(b) == "h3\n"
		}))
		c.must(os.WriteFile(file, hosts, 0o644))
		c.start(h)
		begun(id, h)
		c.until(id, "JobState=CONFIGURING") // Slurm knows nothing of the node yet
		c.must(c.StartNode(h, "-b"))
		c.same(c.finished(id, out), "h3 boots")
	})
}

// watch runs the queue's watcher on the controller until stop is called.
func (c *cluster) watch() (stop func()) {
	c.t.Helper()
	cmd := c.Ctl.Command(binary, "--config", filepath.Join(c.Dir, "here", "agent.yaml"), "hook", "slurm", "watch")
	cmd.Env = []string{"PATH=/usr/bin:/bin", "SLURM_CONF=" + filepath.Join(c.Dir, "etc", "slurm.conf")}
	var out strings.Builder
	cmd.Stdout, cmd.Stderr = &out, &out
	c.must(cmd.Start())
	return func() {
		if pid, err := lab.PID(cmd); err == nil {
			if p, err := os.FindProcess(pid); err == nil {
				_ = p.Kill()
			}
		}
		_ = cmd.Wait()
		c.t.Log(out.String())
	}
}
