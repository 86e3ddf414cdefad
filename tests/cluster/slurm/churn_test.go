package slurm_test

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
)

// TestChurn has thirty jobs with five images cancelled, queued again, and their nodes and agents killed at random moments. Whatever comes of a job, no task
// runs outside of its image, no node is drained, and nothing is left.
func TestChurn(t *testing.T) {
	if os.Getenv("MUSTER_LONG") == "" {
		t.Skip("minutes: MUSTER_LONG=1 runs it")
	}
	seed := uint64(time.Now().UnixNano())
	t.Logf("seed %d", seed)
	random := rand.New(rand.NewPCG(seed, 0))
	c := newCluster(t, slurm.Options{Nodes: 4, Set: map[string]string{"hooks.deadline": "5s"}})
	var images []string
	for i := range 5 {
		images = append(images, fmt.Sprintf("churn%d", i))
		c.shell(images[i])
	}
	type job struct{ id, out, image string }
	var jobs []job
	counts := map[string]int{}
	for len(jobs) < 30 || random.IntN(20) > 0 {
		if len(jobs) < 30 {
			j := job{image: images[random.IntN(len(images))]}
			j.id, j.out = c.batch(fmt.Sprintf("#SBATCH -N%d --open-mode=append --image=%s", 1+random.IntN(3), c.Ref(j.image)),
				"srun sh -c '"+which+"'", fmt.Sprintf("sleep %.1f", 3*random.Float64()), "srun sh -c '"+which+"'")
			jobs = append(jobs, j)
		}
		j, h := jobs[random.IntN(len(jobs))], c.Nodes[random.IntN(len(c.Nodes))]
		event := []string{"nothing", "cancel", "requeue", "agent killed", "node killed"}[min(random.IntN(9), 4)]
		if event == "node killed" && random.IntN(3) > 0 {
			event = "nothing"
		}
		counts[event]++
		t.Log(event, j.id, h.Name)
		switch event {
		case "cancel":
			_, _ = c.Slurm("scancel", j.id) // it may be over
		case "requeue":
			_, _ = c.Slurm("scontrol", "requeue", j.id)
		case "agent killed":
			h.Kill()
			time.Sleep(time.Duration(random.IntN(2000)) * time.Millisecond)
			c.start(h)
		case "node killed":
			c.crash(h)
		}
		time.Sleep(time.Duration(random.IntN(700)) * time.Millisecond)
	}
	states, again := map[string]int{}, map[string]bool{}
	if err := c.Await(t.Context(), 10*time.Minute, "end of all jobs", func() bool {
		clear(states)
		over := true
		for _, j := range jobs {
			out, _ := c.Slurm("scontrol", "show", "job", j.id)
			_, state, _ := strings.Cut(out, "JobState=")
			state, _, _ = strings.Cut(state, " ")
			switch {
			case state != "PENDING":
				over = over && !slices.Contains([]string{"RUNNING", "COMPLETING", "CONFIGURING"}, state)
			case strings.Contains(out, "held"):
				state = "held"
				if !strings.Contains(out, "AdminComment=muster:") {
					t.Errorf("job %s is held, and its owner is not told why: %s", j.id, out)
				}
				c.cancel(j.id)
			default:
				over = false
				_, n, _ := strings.Cut(out, "Restarts=")
				n, _, _ = strings.Cut(n, " ")
				if start := j.id + " " + n; !again[start] {
					again[start] = true
					_, _ = c.Slurm("scontrol", "update", "JobId="+j.id, startIn(requeueDelay))
				}
			}
			states[state]++
		}
		return over
	}); err != nil {
		t.Error(err)
	}
	ran := 0
	for _, j := range jobs {
		b, _ := os.ReadFile(j.out)
		for line := range strings.Lines(string(b)) {
			if strings.Contains(line, "/which") {
				t.Errorf("job %s: a task ran outside of its image: %s", j.id, line)
			}
			if node, image, ok := strings.Cut(strings.TrimSpace(line), " "); ok && strings.HasPrefix(image, "churn") && len(node) == 2 {
				ran++
				if image != j.image {
					t.Errorf("job %s ran in %s, not in %s", j.id, image, j.image)
				}
			}
		}
	}
	t.Logf("events %v; jobs %v; %d tasks ran", counts, states, ran)
	if ran == 0 {
		t.Error("no task ran")
	}
	c.clean()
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
	c.start(h)
	c.must(c.StartMunge(c.t.Context(), h))
	c.must(c.StartNode(h))
	_, _ = c.Slurm("scontrol", "update", "NodeName="+h.Name, "State=resume") // it may have come back by itself
}
