package slurm_test

import (
	"math/rand/v2"
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/cluster/internal/failures"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
)

// TestLatePrologKeepsJob has no PrologFlags=Alloc, as after a setup among running jobs. The prolog of any node but the
// first then runs when the script has long begun.
func TestLatePrologKeepsJob(t *testing.T) {
	onEachSlurm(t, slurm.Options{Nodes: 3, Conf: "PrologFlags=Serial\n"}, func(c *cluster) {
		h2, h3 := c.Nodes[1], c.Nodes[2]
		c.must(h2.Stop())
		c.root(h3, "touch "+h3.Dir+"/no-fuse; mount --bind "+h3.Dir+"/no-fuse /dev/fuse; mount -o remount,ro,bind /dev/fuse")
		step := func(node string) string {
			return "srun -N1 -w" + node + " sh -c '" + which + "' 2>/dev/null || echo failed on " + node
		}
		id, out := c.batch("#SBATCH -N3 --open-mode=append --image="+c.shell("late"), "echo script", step("h2"), step("h3"), step("h1"))
		c.same(c.finished(id, out), "script", "failed on h2", "failed on h3", "h1 late")
		c.until(id, "Restarts=0 ")
		if drained := c.admin("sinfo", "-hN", "-tdrain", "-o%N %E"); !strings.HasPrefix(drained, "h3 muster: ") || !strings.Contains(drained, "/dev/fuse") {
			c.t.Errorf("drained: %s", drained)
		}
	})
}

// TestScriptAwaitingContainerIsRequeued has pyxis's kind of batch job, whose script cannot start before its image is mounted.
func TestScriptAwaitingContainerIsRequeued(t *testing.T) {
	o := slurm.Options{Nodes: 2, Set: map[string]string{"origin.plain-http": `["*"]`, "hooks.deadline": "2s"}}
	onEachSlurm(t, o, func(c *cluster) {
		c.enablePyxis()
		c.admin("scontrol", "update", "NodeName=h2", "Weight=100")
		r, ref := c.slowImage("script")
		out := c.Users[0].Home + "/out"
		id := c.ok("sbatch", "--parsable", "--open-mode=append", "-o", out, "--container-image="+ref, "--wrap", which)[0]
		c.prints(out, "fetching, ")
		c.Nodes[0].Kill()
		c.requeued(id, 1, "ExcNodeList=h1")
		if b, _ := os.ReadFile(out); strings.Contains(string(b), "h1 script") {
			c.t.Errorf("the script has started: %s", b)
		}
		r.SetRate(0)
		c.hurry(id)
		c.ranIn(id, out, "script", 1)
	})
}

// TestStepAwaitsCompleteImage has an image that is mounted before the prolog's deadline, and complete only after it.
func TestStepAwaitsCompleteImage(t *testing.T) {
	testAwaitsCompleteImage(t, 256<<10, "--image-ready=complete", whichStep)
}

// TestStepAsksForMoreThanItsJob has the option on a step that inherits the job's mounted image.
func TestStepAsksForMoreThanItsJob(t *testing.T) {
	testAwaitsCompleteImage(t, 1<<20, "", strings.Replace(whichStep, "srun", "srun --image-ready=complete", 1))
}

func testAwaitsCompleteImage(t *testing.T, rate int64, jobOption, step string) {
	onEachSlurm(t, slurm.Options{Nodes: 2, Set: map[string]string{"origin.plain-http": `["*"]`}}, func(c *cluster) {
		padding := make([]byte, 32<<20)
		_, _ = rand.NewChaCha8([32]byte{}).Read(padding)
		r := failures.NewRegistry(c.t, c.Lab)
		ref := r.Ref(c.pushWith("whole", []images.Entry{images.File("padding", string(padding))}, "/bin/dash"))
		c.index("whole")
		r.SetRate(rate)
		id, out := c.batch("#SBATCH -N2 "+jobOption+" --image="+ref, step)
		c.prints(out, "fetching, ")
		if b, _ := os.ReadFile(out); strings.Contains(string(b), "h1 whole") {
			c.t.Errorf("a task has started: %s", b)
		}
		r.SetRate(0)
		c.ranIn(id, out, "whole", 2)
	})
}

// stepAfterEpilog runs a job's epilogs by hand and then starts a step. Slurm does that only if the job ends at that moment.
func (c *cluster) stepAfterEpilog() {
	h, ref := c.Nodes[0], c.shell("ended")
	id, out := c.batch("#SBATCH -w h1 --image="+ref, "mkfifo ended; echo waiting; read _ <ended", whichStep, "sleep 600")
	c.prints(out, "waiting")
	controller, err := control.Dial(c.Ctl.Socket()) // its epilog would wait for only a second
	c.must(err)
	defer controller.Close()
	_, err = controller.Unstage(c.t.Context(), control.UnstageRequest{Job: "slurm-" + id, Announced: true, Over: true})
	c.must(err)
	c.root(h, "SLURM_JOB_ID="+id+" SLURM_JOB_UID=$(id -u ada) SLURM_JOB_GID=$(id -g ada) SLURM_JOB_NODELIST=h1 "+c.Dir+"/etc/hooks/epilog")
	c.root(c.Ctl, "echo >"+c.Users[0].Home+"/ended")
	c.prints(out, "the job was ended before the image was mounted")
	c.must(c.Await(c.t.Context(), bound, "removal of the job's record", func() bool {
		_, err := os.Stat(h.Dir + "/jobs/slurm-" + id)
		return os.IsNotExist(err)
	}))
	if status, err := c.Muster(h, "status"); err != nil || strings.Contains(status, "slurm-"+id) {
		c.t.Errorf("the agent still has the job: %v: %s", err, status)
	}
	c.cancel(id)
}
