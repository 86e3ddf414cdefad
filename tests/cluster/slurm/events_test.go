package slurm_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
)

// TestEvents is the policy as a table: what becomes of a job, by what happens and when. All nodes are idle afterwards, with nothing of the job left.
func TestEvents(t *testing.T) {
	onEachSlurm(t, slurm.Options{Nodes: 2, Set: map[string]string{"hooks.deadline": "80s"}}, testEvents)
}

func testEvents(c *cluster) {
	home := c.Users[0].Home
	cancel := func(id string, _ *lab.Host) { c.cancel(id) }
	requeue := func(id string, _ *lab.Host) {
		if _, err := c.Slurm("scontrol", "requeue", id); err != nil {
			c.t.Error(err)
		}
	}
	agent := func(_ string, h *lab.Host) { h.Kill() }
	server := func(_ string, h *lab.Host) {
		h.Kill()
		if out, err := h.Command("sh", "-c", `for p in /proc/[0-9]*; do case $(tr '\0' ' ' <$p/cmdline) in "muster-mountd server"*) kill -9 ${p#/proc/} && echo killed;; esac; done`).CombinedOutput(); !strings.Contains(string(out), "killed") {
			c.t.Errorf("no server: %v: %s", err, out)
		}
	}
	node := func(_ string, h *lab.Host) { c.crash(h) }
	for i, x := range []struct {
		phase, what string
		event       func(id string, h *lab.Host)
		want        []string // of the job, at once
		runs        int      // how often its tasks begin until it is over; 0: it does not come back
	}{
		{"prolog", "cancelled", cancel, []string{"JobState=CANCELLED", "Restarts=0"}, 0},
		{"prolog", "queued again", requeue, []string{"JobState=PENDING", "Restarts=1"}, 1},
		{"prolog", "agent killed", agent, []string{"JobState=PENDING", "Restarts=1", "AdminComment=muster:", "node h2", "ask for muster's agent to be started"}, 1},
		{"prolog", "node killed", node, []string{"JobState=PENDING", "Restarts=1"}, 1},
		{"task", "cancelled", cancel, []string{"JobState=CANCELLED", "Restarts=0"}, 0},
		{"task", "queued again", requeue, []string{"JobState=PENDING", "Restarts=1"}, 2},
		{"task", "agent killed", agent, []string{"JobState=RUNNING", "Restarts=0"}, 1},
		{"task", "agent and the mount's server killed", server, []string{"JobState=RUNNING", "Restarts=0"}, 1},
		{"task", "node killed", node, []string{"JobState=PENDING", "Restarts=1"}, 2},
	} {
		c.run(x.phase+": "+x.what, func() {
			name, h := fmt.Sprint("event", i), c.Nodes[1]
			ref, mark := c.shell(name), filepath.Join(home, name)
			c.must(syscall.Mkfifo(mark+".go", 0o666))
			c.must(os.Chmod(mark+".go", 0o666))
			if x.phase == "prolog" {
				c.must(c.OriginCut())
			}
			// The tasks read their image before and after what happens.
			id, out := c.batch("#SBATCH -N2 --open-mode=append --image="+ref,
				"srun sh -c 'echo $SLURM_PROCID >>"+mark+"; read go <"+mark+".go; "+which+"'")
			began := func() int { b, _ := os.ReadFile(mark); return strings.Count(string(b), "\n") }
			c.must(c.Await(c.t.Context(), bound, x.phase, func() bool {
				records, _ := filepath.Glob(filepath.Join(c.Dir, "h[12]", "jobs", "slurm-"+id))
				return len(records) == 2 && (x.phase == "prolog" || began() == 2)
			}))
			x.event(id, h)
			c.until(id, x.want...)
			if x.phase == "prolog" && x.what == "cancelled" { // they end although Slurm does not signal them
				c.must(c.Await(c.t.Context(), bound, "early end of both prologs", func() bool {
					return strings.Count(c.Logs("slurmd.log", 1<<20), "output:muster: job "+id+": it was ended ") == 2
				}))
			}
			c.must(c.OriginHeal())
			if !h.Running() {
				defer func() {
					if !h.Running() {
						c.start(h)
					}
				}()
			}
			if x.runs == 0 {
				return
			}
			if strings.Contains(x.want[0], "PENDING") {
				// Slurm needs ten seconds for a second start, so by default only the job that muster requeued gets one.
				if x.what != "agent killed" && os.Getenv("MUSTER_LONG") == "" {
					c.cancel(id)
					return
				}
				if !h.Running() {
					c.start(h)
				}
				c.hurry(id)
				c.must(c.Await(c.t.Context(), bound, "second start", func() bool { return began() == 2*x.runs }))
			}
			f, err := os.OpenFile(mark+".go", os.O_RDWR, 0)
			c.must(err)
			defer f.Close()
			_, err = f.WriteString("\n\n")
			c.must(err)
			lines := c.finished(id, out)
			c.same(lines[len(lines)-2:], "h1 "+name, "h2 "+name)
		})
	}
}

// The epilog releases what steps have mounted, although the prolog's record lists only the job's own image.
func TestEpilogWithoutAgent(t *testing.T) {
	t.Parallel()
	c := newCluster(t, slurm.Options{Nodes: 1})
	h, mark := c.Nodes[0], filepath.Join(c.Users[0].Home, "mark")
	c.must(errors.Join(syscall.Mkfifo(mark+".go", 0o666), os.Chmod(mark+".go", 0o666)))
	job, step, data := c.shell("job"), c.shell("step"), c.shell("data")
	// Earlier releases keep their records only in the cache.
	for _, lost := range []string{filepath.Join(h.Dir, "store", "state", "jobs"), h.Socket() + ".jobs"} {
		id, _ := c.batch("#SBATCH -N1 --image="+job,
			"srun --image="+step+" --image-mount="+data+":/data sh -c 'echo >"+mark+"; read go <"+mark+".go'")
		c.must(c.Await(t.Context(), bound, "task", func() bool { return os.Remove(mark) == nil }))
		h.Kill()
		c.must(os.Rename(lost, lost+".lost"))
		c.must(os.WriteFile(mark+".go", []byte("\n"), 0))
		c.until(id, "JobState=COMPLETED")
		c.clean()
		c.start(h)
		if status, err := c.Muster(h, "status"); err != nil || strings.Contains(status, "slurm-"+id) {
			t.Errorf("without %s, the next agent has the job: %v\n%s", lost, err, status)
		}
	}
}
