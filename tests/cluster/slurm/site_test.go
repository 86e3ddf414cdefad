package slurm_test

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/internal/site"
)

// TestSite is about a node's settings and file systems.
func TestSite(t *testing.T) {
	settings := map[string]string{"entry.env": "[VERSION=first]", "entry.binds": "[/srv/bound]"}
	onEachSlurm(t, slurm.Options{Nodes: 1, Set: settings}, func(c *cluster) {
		ref := c.pushWith("site", nil, "/bin/dash", "/bin/mkdir")
		if out, err := c.Shell(c.Nodes[0], site.DeadFileSystem("bound")+site.DeadFileSystem("unbound")); err != nil {
			c.t.Fatal(err, out)
		}
		c.run("results outside the binds", func() { c.unboundResults(ref) })
		c.run("a terminal", func() { c.stepAtTerminal(ref) })
		c.run("all steps use the agent's settings", func() { c.oneVersionOfSettings(ref) })
	})
}

func (c *cluster) oneVersionOfSettings(ref string) {
	h, home := c.Nodes[0], c.Users[0].Home
	file := filepath.Join(h.Dir, "agent.yaml")
	original, err := os.ReadFile(file)
	c.must(err)
	edited := strings.Replace(string(original), "=first", "=second", 1)
	reload := func(text, logged string) {
		c.must(os.WriteFile(file, []byte(text), 0o644))
		count := func() int { log, _ := os.ReadFile(h.Log()); return strings.Count(string(log), logged) }
		before := count()
		c.must(h.Signal(syscall.SIGHUP))
		c.must(c.Await(c.t.Context(), bound, "reload", func() bool { return count() > before }))
	}
	defer reload(string(original), "reloaded the")

	// One job runs throughout. In each round it has a step without options and one with.
	id, out := c.batch("#SBATCH --image="+ref, "for round in 1 2 3; do until [ -e go$round ]; do sleep 0.1; done",
		`srun sh -c "echo $round \$VERSION"; srun --image-readonly sh -c "echo $round \$VERSION"; touch done$round; done`)
	round := func(n string) {
		c.must(os.WriteFile(home+"/go"+n, nil, 0o644))
		c.must(c.Await(c.t.Context(), bound, "round "+n, func() bool { _, err := os.Stat(home + "/done" + n); return err == nil }))
	}
	c.must(os.WriteFile(file, []byte(edited), 0o644))
	round("1")
	if text, _ := c.Muster(h, "doctor"); !strings.Contains(text, "do not use the file's entry.env") {
		c.t.Errorf("doctor does not notice the edit:\n%s", text)
	}
	reload(edited+"\ttypo: [\n", "reload failed")
	round("2")
	if text, _ := c.Muster(h, "status"); !strings.Contains(text, "reload failed") {
		c.t.Errorf("status does not report the typo:\n%s", text)
	}
	reload(edited, "reloaded the")
	round("3")
	c.same(c.finished(id, out), "1 first", "1 first", "2 first", "2 first", "3 second", "3 second")
}

// Under "srun --pty", a task is in the foreground of Slurm's terminal.
func (c *cluster) stepAtTerminal(ref string) {
	const task = `read -r _ _ _ _ group _ _ foreground _ </proc/$$/stat; [ $group = $foreground ] && echo foreground >/dev/tty`
	r := c.Run(c.Users[0], "sh", "-c", `mkfifo keys; script -qec "$0" /dev/null <>keys`, "srun --pty --image="+ref+" sh -c '"+task+"'")
	if r.Code != 0 || !strings.Contains(r.Out, "foreground") {
		c.t.Errorf("%+v", r)
	}
}

// unboundResults also shows that a file system that does not respond stops no step, whether or not it is bound.
func (c *cluster) unboundResults(ref string) {
	for options, fails := range map[string]bool{
		"-n2": true, "--image-ready=warm --image-env=X": true, "--image-bind=/etc/hosts:/srv/unbound/hosts": true,
		"--image-writable": false, "--image-name=kept": false, "--image-save=saved.sqsh": false, "--image-bind=.:/srv/unbound": false,
	} {
		r := c.Run(c.Users[0], "srun", append(strings.Fields(options), "--image="+ref, "sh", "-c", "mkdir -p /srv/unbound/run")...)
		if (r.Code != 0) != fails || strings.Contains(r.Err, "Read-only") != fails || strings.Contains(r.Err, "muster:") {
			c.t.Errorf("srun %s: %+v", options, r)
		}
	}
	text, _ := c.Muster(c.Nodes[0], "doctor")
	if !strings.Contains(text, "add /srv/unbound to entry.binds") || strings.Contains(text, "/srv/bound") {
		c.t.Errorf("doctor:\n%s", text)
	}
}
