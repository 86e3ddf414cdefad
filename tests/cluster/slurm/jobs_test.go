package slurm_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/registry"
)

// TestJobs is about jobs that are more than one command in one image.
func TestJobs(t *testing.T) {
	onEachSlurm(t, slurm.Options{Nodes: 3}, testJobs)
}

func testJobs(c *cluster) {
	one, two := c.shell("one"), c.shell("two")

	c.run("a heterogeneous job", func() {
		c.same(c.ok("srun", "-N1", "--image="+one, "sh", "-c", which, ":", "-N2", "--image="+two, "sh", "-c", which), "h1 one", "h2 two", "h3 two")
		id, out := c.batch("#SBATCH -N1 --image="+one, "#SBATCH hetjob", "#SBATCH -N2 --image="+two,
			"srun --het-group=0,1 sh -c '"+which+"'", "srun --het-group=1 --image="+one+" sh -c '"+which+"'")
		c.same(c.finished(id, out), "h1 one", "h2 two", "h3 two", "h2 one", "h3 one")
	})

	c.run("an array asks once what its tag means", func() {
		jobs := 14 // more than run at once
		if os.Getenv("MUSTER_LONG") != "" {
			jobs = 100
		}
		ref := c.shell("array")
		c.Origin.ResetLog()
		before := c.requests()
		c.ok("sbatch", fmt.Sprintf("--array=1-%d", jobs), "-n1", "--image="+ref, "--output=array.%a", "--wrap", "srun sh -c '"+which+"'")
		if err := c.Await(c.t.Context(), 2*bound, "end of the array", func() bool {
			out, err := c.Slurm("squeue", "-h", "-r")
			return err == nil && strings.TrimSpace(out) == ""
		}); err != nil {
			c.t.Fatal(err)
		}
		outputs, _ := filepath.Glob(filepath.Join(c.Users[0].Home, "array.*"))
		ran := 0
		for _, f := range outputs {
			if b, _ := os.ReadFile(f); strings.HasSuffix(string(b), " array\n") {
				ran++
			}
		}
		if ran != jobs {
			c.t.Errorf("%d of %d jobs ran in the image", ran, jobs)
		}
		if n := c.Origin.Count(registry.Match{Repo: "array", Ref: "latest"}); n != 1 {
			c.t.Errorf("%d requests for the tag", n)
		}
		all := c.Origin.Log(registry.Match{Repo: "array"})
		c.t.Logf("%d requests for the image by %d jobs on %d nodes", len(all), jobs, len(c.Nodes))
		if after := c.requests(); after != before {
			c.t.Errorf("the nodes' hooks have asked slurmctld: %s before, %s after", before, after)
		}
	})

	c.run("ways out of an image", c.escapes)

	c.run("a private image, and a home directory that root cannot read", c.private)
}

// same compares lines in any order.
func (c *cluster) same(got []string, want ...string) {
	c.t.Helper()
	if g, w := strings.Join(sorted(got), "\n"), strings.Join(sorted(want), "\n"); g != w {
		c.t.Errorf("got\n%s\nwant\n%s", g, w)
	}
}
