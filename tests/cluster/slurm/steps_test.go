package slurm_test

import (
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/registry"
)

// where prints a task's node, and its image or "host".
const where = `w=host; [ ! -e /which ] || read w </which; echo "$SLURMD_NODENAME $w"`

// TestSteps checks that tasks start in the right image and directory, or not at all.
func TestSteps(t *testing.T) {
	onEachSlurm(t, slurm.Options{Nodes: 2, Set: map[string]string{"origin.plain-http": `["*"]`}}, func(c *cluster) {
		ref, home := c.shell("one"), c.Users[0].Home

		c.run("working directory and home", func() {
			work, link := filepath.Join(c.Dir, "work dir"), filepath.Join(c.Dir, "link")
			c.must(os.Mkdir(work, 0o755))
			c.must(os.Chown(work, c.Users[0].ID, c.Users[0].ID))
			// Every container has /tmp and /var/tmp, where the lab is. Each host's /mnt is private.
			for _, h := range c.Hosts {
				c.shellOn(h, `mount --bind "$1" /mnt`, work)
				defer c.shellOn(h, "umount -l /mnt")
			}
			c.must(os.Symlink("/mnt", link))
			c.same(c.script("#SBATCH -N1 --image="+ref,
				`srun -D /mnt sh -c 'echo "$PWD" >a'`,
				`srun -D /mnt --image-env=X sh -c 'echo "$PWD" >b'`,
				`srun --export=NONE sh -c 'echo "$HOME" >~/c'`,
				`cd `+link+`; srun sh -c 'echo "$PWD" >d'`,
				"cat a b ~/c d"), "/mnt", "/mnt", home, link)
		})

		c.run("repeated options accumulate", func() {
			c.same(c.script("#SBATCH -N1 --image="+ref+" --image-bind=x:/a", "#SBATCH --image-bind=x:/b:ro", "echo text >x; cp x 'y z'",
				`srun --image-bind=x:/c --image-bind='y z:/d' sh -c 'for f in a b c d; do read v </$f; echo $f $v; done'`),
				"a text", "b text", "c text", "d text")
			c.fails([]string{"need an image"}, "srun", "--image-bind=/usr", "true")
		})

		c.run("a cancelled step stops waiting", func() {
			r, missing := c.ownImage("cancelled")
			r.Inject(registry.Match{}, 0, registry.Answer(http.StatusServiceUnavailable, ""))
			c.same(c.script("#SBATCH -N1", "srun --image="+missing+" true 2>waiting &",
				"until grep -qs registry waiting; do sleep 0.2; done; scancel $SLURM_JOB_ID.0; wait $! || echo failed",
				`while squeue -hs -j $SLURM_JOB_ID -o %i | grep -q '\.0$'; do sleep 0.5; done; echo ended`), "failed", "ended")
		})

		c.run("scenarios", c.scenarios)

		c.run("a script that starts no step", func() {
			id, out := c.batch("#SBATCH --image="+ref, "echo ran # without srun")
			c.until(id, "JobState=FAILED")
			if b, _ := os.ReadFile(out); !strings.Contains(string(b), "try: put srun") || strings.Contains(string(b), "ran\n") {
				c.t.Errorf("the job's output is %q", b)
			}
			c.same(c.script("#SBATCH --image-host-script --image="+ref, "echo ran"), "ran")
			c.same(c.script("#SBATCH --image=none", "echo ran"), "ran")
		})

		c.run("a job submits others", func() {
			ids := c.script("#SBATCH -N1 --image="+ref+" --image-save=env.sqsh --image-env=X --image-host-script",
				`sbatch --parsable -N1 --export=NONE --wrap 'echo "$SLURM_SPANK_MUSTER_OPTIONS" >inherited'`,
				"sbatch --parsable -N1 --comment=image=other:1 --wrap true")
			c.until(ids[0], "JobState=COMPLETED")
			c.same(c.ok("cat", "inherited"), "image="+ref+"&image-env=X&image-host-script=&")
			c.until(ids[1], "JobState=PENDING", " Priority=0 ", "has inherited")
			c.ok("scancel", ids[1])
		})

		c.run("a component on the host", func() {
			task := []string{"sh", "-c", where}
			both := func(first, second string) []string {
				return append(append(append([]string{"-wh1", "--image=" + first}, task...), ":", "-wh2", "--image="+second), task...)
			}
			c.same(c.ok("srun", both(ref, "none")...), "h1 one", "h2 host")
			c.same(c.script("#SBATCH -wh1 --image=none", "#SBATCH hetjob", "#SBATCH -wh2 --image="+ref,
				"srun --het-group=0,1 sh -c '"+where+"'"), "h1 host", "h2 one")
			c.fails([]string{"different container options"}, "salloc", append([]string{"-N2", "srun"}, both(ref, "none")...)...)
		})

		c.run("the batch node has no plug-in", func() {
			defer c.removePlugin(c.Nodes[0])()
			out := strings.Join(c.script("#SBATCH -N2 --image="+ref,
				"srun --export=NONE /bin/sh -c '"+where+"' || echo failed"), "\n")
			for want, n := range map[string]int{" host": 0, "h2 one": 1, "plug-in is missing": 1, "failed": 1} {
				if strings.Count(out, want) != n {
					c.t.Errorf("want %q %d times in:\n%s", want, n, out)
				}
			}
			c.same(c.ok("srun", "-N2", "sh", "-c", where), "h1 host", "h2 host")
		})

		c.run("only the failed task of an array is requeued", func() {
			c.Nodes[1].Kill()
			defer c.start(c.Nodes[1])
			id, _ := c.batch("#SBATCH --exclusive -a 1-2 --image-host-script --image="+ref, "sleep 600")
			defer c.cancel(id)
			c.until(id+"_2", "JobState=PENDING", "Restarts=1", "AdminComment=muster:")
			if healthy := c.until(id+"_1", "JobState=RUNNING", "Restarts=0"); strings.Contains(healthy, "AdminComment") {
				c.t.Errorf("the healthy task has a comment: %s", healthy)
			}
		})
	})
}

// TestSiteSettings runs jobs with settings that sites commonly have.
func TestSiteSettings(t *testing.T) {
	eachSlurm(t, func(t *testing.T, in slurm.Installation) {
		t.Parallel()
		conf, current := "TaskProlog=@DIR@/etc/site-prolog\n", in != slurm.Installation{}
		if current {
			conf += "SlurmdParameters=config_overrides,contain_spank\n"
		}
		c := newCluster(t, slurm.Options{
			Nodes: 1, Slurm: in, SlurmUser: true, Conf: conf,
			Files: map[string]string{
				"site-prolog": "#!/bin/sh\n@DIR@/etc/hooks/task-prolog\nif [ -e /which ]; then echo export SITE=image; else echo export SITE=host; fi\n",
			},
		})
		ref := c.shell("site")

		c.run("the site's TaskProlog, and contain_spank", func() {
			prolog := map[bool]string{true: "host", false: "image"}[current]
			c.same(c.ok("srun", "--image="+ref, "--image-name=n", "sh", "-c", where+"; echo $SITE $PWD"), "h1 site", prolog+" "+c.Users[0].Home)
			defer c.removePlugin(c.Nodes[0])()
			if r := c.fails(nil, "srun", "--image="+ref, "sh", "-c", where); strings.Contains(r.Out, "h1 host") {
				c.t.Error("the task ran on the host because the site's script ignores the guard's exit status")
			}
		})

		c.run("SlurmUser announces jobs", func() {
			id, _ := c.batch("#SBATCH --image-host-script --image="+ref, "sleep 600")
			announced := func() bool {
				_, err := os.Stat(filepath.Join(c.Ctl.Dir, "jobs", "slurm-"+id+".coming"))
				return err == nil
			}
			c.must(c.Await(t.Context(), bound, "announcement", announced))
			c.until(id, "JobState=RUNNING")
			c.cancel(id)
			c.must(c.Await(t.Context(), bound, "withdrawal", func() bool { return !announced() }))
			if log := c.Logs("agent.log", 1<<20); strings.Contains(log, "cannot notify") || strings.Contains(log, "hook refused") {
				c.t.Error(log)
			}
		})
	})
	t.Parallel()
}

// TestNamespaces needs Slurm 25.11, which starts whole steps in a mount namespace that does not see later mounts.
func TestNamespaces(t *testing.T) {
	for _, in := range slurm.OnPath() {
		if _, err := os.Stat(in.Prefix + "/lib/slurm/namespace_linux.so"); err != nil {
			continue
		}
		onOneProcessor(t)
		t.Setenv("TMPDIR", "/var/tmp")
		if err := in.BuildPlugin("../../..", plugin); err != nil {
			t.Fatal(err)
		}
		c := newCluster(t, slurm.Options{
			Nodes: 1, Slurm: in, Conf: "NamespaceType=namespace/linux\nPrologFlags=Alloc,Contain,DeferBatch\nPrologTimeout=8\n",
			Files: map[string]string{"namespace.yaml": "defaults:\n  auto_base_path: true\n  base_path: @DIR@/here/private\n"},
		})
		ref := c.shell("one")
		c.run("the job's image", func() { c.same(c.ok("srun", "--image="+ref, "sh", "-c", where), "h1 one") })
		c.run("a step's own image", func() { c.fails([]string{"shared: true"}, "salloc", "srun", "--image="+ref, "true") })
		c.run("PrologTimeout", func() {
			stalled := c.shell("stalled")
			c.must(c.OriginCut())
			c.same(c.script("#SBATCH --image-host-script --image="+stalled, "echo started"), "started")
		})
		return
	}
	t.Skip("no Slurm with namespace/linux on PATH")
}

// removePlugin takes the plug-in from a node until restore is called.
func (c *cluster) removePlugin(h *lab.Host) (restore func()) {
	file := filepath.Join(h.Dir, "spank_muster.so")
	c.must(os.Rename(file, file+".gone"))
	return func() { c.must(os.Rename(file+".gone", file)) }
}

// shellOn runs a script as root on a host.
func (c *cluster) shellOn(h *lab.Host, script string, args ...string) {
	c.t.Helper()
	if out, err := h.Command("sh", append([]string{"-c", script, "sh"}, args...)...).CombinedOutput(); err != nil {
		c.t.Fatalf("%s: %v: %s", script, err, out)
	}
}

// The image arrives just after the cancellation, and before the step's next poll.
func TestCancelJustBeforeTheImageArrives(t *testing.T) {
	t.Parallel()
	c := newCluster(t, slurm.Options{Nodes: 1, Set: map[string]string{"origin.plain-http": `["*"]`}})
	r, ref := c.slowImage("late")
	id, out := c.batch("srun --image=" + ref + " sh -c ': >started'")
	c.prints(out, "fetching, ")
	c.ok("scancel", id)
	r.SetRate(0)
	c.until(id, "JobState=CANCELLED")
	c.clean()
	if _, err := os.Stat(c.Users[0].Home + "/started"); err == nil {
		t.Error("the task started after the cancellation")
	}
}

// A step that is blocked on a file system does not keep its node after its job is cancelled.
func TestCancelOnStalledFileSystem(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for timeouts")
	}
	t.Parallel()
	c := newCluster(t, slurm.Options{Nodes: 1, Set: map[string]string{"origin.plain-http": `["*"]`}})
	ref, model := c.shell("one"), c.Dir+"/stalled/model"
	c.root(c.Nodes[0], "cd "+c.Dir+`; mkdir -p served/model stalled; bindfs -f served stalled >bindfs.log 2>&1 & echo $! >bindfs.pid
		until [ -d stalled/model ]; do kill -0 $! || { cat bindfs.log; exit 1; }; sleep 0.1; done; kill -STOP $!`)
	defer c.root(c.Nodes[0], "cd "+c.Dir+"; kill -KILL $(cat bindfs.pid); umount -l stalled")
	id, out := c.batch("srun --overlap --image="+ref+" --image-mount="+model+":/m true &",
		"MUSTER_SHARED_DIRS="+model+" srun --overlap true &",
		`until [ "$(squeue -hs -j $SLURM_JOB_ID -o %i | grep -c '[.][01]$')" = 2 ]; do sleep 0.2; done; sleep 2; echo blocked; wait`)
	c.prints(out, "blocked")
	c.ok("scancel", id)
	c.until(id, "JobState=CANCELLED")
}
