package slurm_test

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
)

const (
	churnJobs = 40
	// The last node's disk has room for one of the images, which take about 19 MB each.
	churnPadding = 16 << 20
	smallDisk    = "36m"
)

// A churn is a cluster whose jobs are disturbed at random.
type churn struct {
	*cluster
	random *rand.Rand
	images []string
	jobs   []churnJob
}

type churnJob struct{ id, out, image string }

// TestChurn is the soak of a job's end. It cancels and requeues jobs at random moments, crashes nodes, kills and pauses agents,
// and delays epilogs. Whatever becomes of a job, no task runs outside its image or sees an earlier run's writes, and no node is
// drained. At the end nothing is left, and every image runs on every node.
func TestChurn(t *testing.T) {
	if os.Getenv("MUSTER_LONG") == "" {
		t.Skip("minutes: MUSTER_LONG=1 runs it")
	}
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("MUSTER_SOAK_SEED"), "1"), 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	c := newChurn(t, seed)
	events := map[string]int{}
	for round := range 3 * churnJobs {
		if round%3 == 0 {
			c.submitJob()
		}
		events[c.disturb()]++
		c.pause(700 * time.Millisecond)
	}
	states := c.awaitJobs()
	t.Logf("seed %d: events %v; jobs %v; %d tasks ran", seed, events, states, c.checkOutputs())
	c.expectNothingLeft()
	for _, image := range c.images {
		c.same(c.ok("srun", "-N4", "--image-ready=complete", "--image="+c.Ref(image), "sh", "-c", "read w </which; echo $w"), image, image, image, image)
		c.idle()
	}
	c.expectNothingLeft()
}

func newChurn(t *testing.T, seed uint64) *churn {
	c := &churn{
		cluster: newCluster(t, slurm.Options{Nodes: 4, Set: map[string]string{"hooks.deadline": "5s"}}),
		random:  rand.New(rand.NewPCG(seed, 0)),
	}
	for i := range 5 {
		name := fmt.Sprint("churn", i)
		c.pushWith(name, []images.Entry{images.File("padding", strings.Repeat("x", churnPadding))}, "/bin/dash")
		if i%2 == 0 {
			c.index(name)
		}
		c.images = append(c.images, name)
	}
	// A quarter of the epilogs start 3 s late.
	c.shellOn(c.Ctl, `sed -i '1a [ $(($$ % 4)) != 0 ] || /bin/sleep 3' "$1"`, c.Dir+"/etc/hooks/epilog")
	small := c.Nodes[len(c.Nodes)-1]
	c.must(small.Stop())
	c.shellOn(small, `mount -t tmpfs -o size=$1,mode=700 disk "$2"`, smallDisk, small.Store())
	c.start(small)
	return c
}

func (c *churn) pause(atMost time.Duration) {
	time.Sleep(time.Duration(c.random.Int64N(int64(atMost))))
}

// submitJob gives the image to the job or only to its steps, with or without a named container.
func (c *churn) submitJob() {
	j := churnJob{image: c.images[c.random.IntN(len(c.images))]}
	ofJob, ofSteps := "--image="+c.Ref(j.image), ""
	if c.random.IntN(2) == 0 {
		ofJob += " --image-name=kept"
	}
	if c.random.IntN(2) == 0 {
		ofJob, ofSteps = "", ofJob
	}
	j.id, j.out = c.batch(fmt.Sprintf("#SBATCH -N%d --open-mode=append %s", 1+c.random.IntN(3), ofJob),
		"srun --image-writable "+ofSteps+" sh -c '[ ! -e /written.tmp ] || echo stale container; : >/written.tmp; "+which+"'",
		fmt.Sprintf("sleep %.1f", 3*c.random.Float64()),
		"srun "+ofSteps+" sh -c '"+which+"'")
	c.jobs = append(c.jobs, j)
}

// disturb causes one event, and returns its name. It picks among the latest jobs, which are probably starting or running.
func (c *churn) disturb() string {
	j, h := c.jobs[max(0, len(c.jobs)-1-c.random.IntN(3))], c.Nodes[c.random.IntN(len(c.Nodes))]
	events := []string{"cancel", "cancel", "requeue", "requeue", "requeue", "agent paused", "agent paused", "agent killed", "node crashed", "nothing"}
	event := events[min(c.random.IntN(2*len(events)), len(events)-1)]
	c.t.Log(time.Now().Format(time.TimeOnly), event, j.id, h.Name)
	switch event {
	case "cancel":
		_, _ = c.Slurm("scancel", j.id) // it may be over
	case "requeue":
		_, _ = c.Slurm("scontrol", "requeue", j.id)
	case "agent paused":
		c.must(h.Signal(syscall.SIGSTOP))
		c.pause(5 * time.Second)
		c.must(h.Signal(syscall.SIGCONT))
	case "agent killed":
		h.Kill()
		c.pause(2 * time.Second)
		c.start(h)
	case "node crashed":
		c.crash(h)
	}
	return event
}

var stateAndRestarts = regexp.MustCompile(`(?s)JobState=(\w+).*Restarts=(\d+)`)

// awaitJobs waits until all jobs have ended, and counts them by state. It shortens Slurm's delay before a requeued job starts.
func (c *churn) awaitJobs() map[string]int {
	states, hurried := map[string]int{}, map[string]bool{}
	hasEnded := func(j churnJob) bool {
		out, _ := c.Slurm("scontrol", "show", "job", j.id)
		match := stateAndRestarts.FindStringSubmatch(out)
		if match == nil { // Slurm forgets a job some minutes after its end
			return strings.Contains(out, "Invalid job id")
		}
		switch state, run := match[1], j.id+" "+match[2]; {
		case slices.Contains([]string{"RUNNING", "COMPLETING", "CONFIGURING"}, state):
		case state != "PENDING":
			states[state]++
			return true
		case strings.Contains(strings.ToLower(out), "held"):
			if !strings.Contains(out, "AdminComment=muster:") && !strings.Contains(out, "launch_failed") {
				c.t.Errorf("job %s is held, and its owner is not told why: %s", j.id, out)
			}
			c.cancel(j.id)
		case !hurried[run]:
			hurried[run] = true
			_, _ = c.Slurm("scontrol", "update", "JobId="+j.id, startIn(requeueDelay))
		}
		return false
	}
	left := slices.Clone(c.jobs)
	err := c.Await(c.t.Context(), 10*time.Minute, "end of all jobs", func() bool {
		left = slices.DeleteFunc(left, hasEnded)
		time.Sleep(time.Second)
		return len(left) == 0
	})
	if err != nil {
		queue, _ := c.Slurm("squeue")
		c.t.Errorf("%v:\n%s", err, queue)
	}
	return states
}

// checkOutputs returns how many tasks have run.
func (c *churn) checkOutputs() (ran int) {
	for _, j := range c.jobs {
		b, _ := os.ReadFile(j.out)
		for line := range strings.Lines(string(b)) {
			node, image, _ := strings.Cut(strings.TrimSpace(line), " ")
			switch {
			case strings.Contains(line, "/which"):
				c.t.Errorf("job %s: a task ran outside its image: %s", j.id, line)
			case strings.Contains(line, "stale container"):
				c.t.Errorf("job %s saw the writes of its earlier run:\n%s", j.id, b)
			case len(node) != 2 || !strings.HasPrefix(image, "churn"):
			case image != j.image:
				c.t.Errorf("job %s ran in %s, not in %s", j.id, image, j.image)
			default:
				ran++
			}
		}
	}
	if ran == 0 {
		c.t.Error("no task ran")
	}
	return ran
}

// expectNothingLeft checks that no node has a mount, a container, or a job in its agent.
func (c *churn) expectNothingLeft() {
	c.clean()
	for _, h := range c.Nodes {
		var jobs []control.JobStatus
		err := c.Await(c.t.Context(), bound, "end of the agent's jobs", func() bool {
			status, err := h.Agent().Status(c.t.Context(), control.StatusRequest{})
			jobs = status.Jobs
			return err == nil && len(jobs) == 0
		})
		if err != nil {
			c.t.Errorf("%s: %v: %+v", h.Name, err, jobs)
		}
	}
}

// crash ends all processes of a node at once, and has it come back.
func (c *cluster) crash(h *lab.Host) {
	c.t.Helper()
	h.Sweep()
	// Slurm notices after SlurmdTimeout, minutes.
	if _, err := c.Slurm("scontrol", "update", "NodeName="+h.Name, "State=down", "Reason=crash"); err != nil {
		c.t.Fatal(err)
	}
	// What a crash leaves of mounts, a reboot does not.
	script := "while read -r _ dir _; do case $dir in " + filepath.Join(h.Dir, "mounts") + "/*) umount -l \"$dir\";; esac; done </proc/mounts; rm -rf " + filepath.Join(h.Dir, "mounts") + " " + c.Jobs()
	if out, err := h.Command("sh", "-c", script).CombinedOutput(); err != nil {
		c.t.Fatalf("%s: %v: %s", h.Name, err, out)
	}
	c.shellOn(h, `cd /proc/sys/kernel/random && cat uuid >"$1" && mount --bind "$1" boot_id`, filepath.Join(h.Dir, "boot_id"))
	c.start(h)
	c.must(c.StartMunge(c.t.Context(), h))
	c.must(c.StartNode(h))
	_, _ = c.Slurm("scontrol", "update", "NodeName="+h.Name, "State=resume") // it may have come back by itself
}
