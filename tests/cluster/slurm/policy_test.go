package slurm_test

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
)

// TestPolicy has everything go wrong that makes Slurm drain nodes, hold jobs or let them hang when a hook is careless, and looks at what becomes of
// job and nodes. Each part ends with all nodes idle and nothing left on them.
func TestPolicy(t *testing.T) {
	onEachSlurm(t, slurm.Options{Nodes: 4, Conf: "PrologEpilogTimeout=30\n", Set: map[string]string{"hooks.deadline": "5s"}}, testPolicy)
}

func testPolicy(c *cluster) {
	image := c.shell("policy")
	fresh := func(name string) string { return c.shell(name) } // no node has anything of it

	c.run("the registry is silent while the prologs run: the job goes on, its first step waits", func() {
		ref := fresh("silent")
		c.must(c.OriginCut())
		id, out := c.batch("#SBATCH -N2 --image="+ref, "echo script", "srun sh -c '"+which+"'")
		if err := c.Await(c.t.Context(), bound, "script", func() bool { b, _ := os.ReadFile(out); return len(b) > 0 }); err != nil {
			c.t.Fatal(err)
		}
		c.must(c.OriginHeal())
		c.same(c.finished(id, out), "script", "h1 silent", "h2 silent")
	})

	c.run("an agent hangs while its prolog runs: this ends before Slurm ends it and drains the node", func() {
		h := c.Nodes[0]
		c.must(h.Signal(syscall.SIGSTOP))
		defer func() { c.must(h.Signal(syscall.SIGCONT)) }()
		id, _ := c.batch("#SBATCH -N2 --image="+image, "srun sh -c '"+which+"'")
		c.until(id, "JobState=PENDING", "Restarts=1", "AdminComment=muster:", "no agent answers")
		c.cancel(id)
		c.idle()
	})

	c.run("cancelled while its first step waits for the image", func() {
		ref := fresh("waits")
		c.must(c.OriginCut())
		id, out := c.batch("#SBATCH -N2 --image="+ref, "echo script", "srun sh -c '"+which+"'")
		if err := c.Await(c.t.Context(), bound, "script", func() bool { b, _ := os.ReadFile(out); return len(b) > 0 }); err != nil {
			c.t.Fatal(err)
		}
		c.cancel(id)
		c.clean()
		c.must(c.OriginHeal())
	})

	c.run("a node that cannot mount anything: drained, alone, and the job goes elsewhere", func() {
		h := c.Nodes[2]
		inside := func(script string) {
			c.t.Helper()
			if out, err := h.Command("sh", "-c", script).CombinedOutput(); err != nil {
				c.t.Fatalf("%v: %s", err, out)
			}
		}
		file := filepath.Join(h.Dir, "no-fuse")
		c.must(os.WriteFile(file, nil, 0o600))
		inside("mount --bind " + file + " /dev/fuse && mount -o remount,ro,bind /dev/fuse")
		id, _ := c.batch("#SBATCH -N4 --image="+image, "srun sh -c '"+which+"'")
		c.until(id, "JobState=PENDING", "Restarts=1", "AdminComment=muster:", "node h3")
		if err := c.Await(c.t.Context(), bound, "drained node", func() bool {
			out, _ := c.Slurm("sinfo", "-h", "-N", "-t", "drained", "-o", "%N")
			return strings.TrimSpace(out) == "h3"
		}); err != nil {
			out, _ := c.Slurm("sinfo", "-N", "-o", "%N %T %E")
			c.t.Error(err, out)
		}
		c.cancel(id)
		c.same(c.ok("srun", "-N3", "--image="+image, "sh", "-c", which), "h1 policy", "h2 policy", "h4 policy")
		inside("umount /dev/fuse")
		if _, err := c.Slurm("scontrol", "update", "NodeName=h3", "State=resume"); err != nil {
			c.t.Error(err)
		}
	})

	c.run("agents that hang: nobody waits for the controller's, and the epilog does without the node's", func() {
		c.must(c.Ctl.Signal(syscall.SIGSTOP))
		home := c.Users[0].Home
		id, out := c.batch("#SBATCH -N1 -w h1 --image="+image, "srun sh -c '"+which+"'", "touch "+home+"/there; while [ ! -e "+home+"/go ]; do sleep 0.1; done")
		if err := c.Await(c.t.Context(), bound, "job", func() bool { _, err := os.Stat(home + "/there"); return err == nil }); err != nil {
			c.t.Fatal(err)
		}
		c.must(c.Nodes[0].Signal(syscall.SIGSTOP))
		c.must(os.WriteFile(home+"/go", nil, 0o644))
		c.same(c.finished(id, out), "h1 policy")
		c.clean()
		c.must(c.Nodes[0].Signal(syscall.SIGCONT))
		c.must(c.Ctl.Signal(syscall.SIGCONT))
		c.same(c.ok("srun", "-w", "h1", "--image="+image, "sh", "-c", which), "h1 policy")
		c.must(c.Await(c.t.Context(), bound, "agent that knows of the job's end", func() bool {
			said, err := c.Muster(c.Nodes[0], "status", "--json")
			return err == nil && !strings.Contains(said, `"slurm-`+id+`"`)
		}))
	})
}

func (c *cluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}
