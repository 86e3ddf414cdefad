package slurm_test

import (
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/internal/site"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

// An admin works as root on a bare cluster of two nodes.
type admin struct {
	*cluster
	image                 string
	controller, node, job string // the commands of the quick start
	reloaded              string // what slurmd logs when it has reloaded
}

func newAdmin(t *testing.T, o slurm.Options) admin {
	o.Nodes, o.Bare, o.SlurmUser = 2, true, true
	a := admin{cluster: newCluster(t, o), reloaded: " CPUs=4 Boards="}
	if o.Slurm == (slurm.Installation{}) { // 22.05 does not restart
		a.reloaded = "MPI: Loading all types"
	}
	a.image = a.push("debian-python")
	a.controller, a.node, a.job = site.QuickStart(t, "admin/install.md", a.image)
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(a.Logs("muster-agent.service.log", 2000), a.Logs("muster-issuer.service.log", 2000))
		}
	})
	return a
}

// sh runs a script that must succeed on each host, and returns the last output. Sites often give root a strict umask.
func (a admin) sh(script string, hosts ...*lab.Host) (out string) {
	a.t.Helper()
	for _, h := range hosts {
		var err error
		if out, err = a.Shell(h, "umask 077; "+script); err != nil {
			a.t.Fatalf("%s# %s: %v\n%s", h.Name, script, err, out)
		}
		a.t.Logf("%s# %s\n%s", h.Name, script, out)
	}
	return out
}

// refuses runs a script that must fail with a message.
func (a admin) refuses(script string, h *lab.Host, want string) {
	a.t.Helper()
	if out, err := a.Shell(h, script); err == nil || !strings.Contains(out, want) {
		a.t.Fatalf("%s# %s: %v, want an error with %q\n%s", h.Name, script, err, want, out)
	}
}

func (a admin) makeInstall() {
	root := a.Dir + "/destdir"
	site.Make(a.t, "install", "PREFIX=/usr", "DESTDIR="+root, "BIN="+binary, "STEP="+plugin+"/step")
	a.sh("cp -a "+root+"/usr /", a.Hosts...)
}

// reconfigure runs a command on the controller that reconfigures Slurm, and waits until each slurmd has reloaded.
func (a admin) reconfigure(command string) {
	a.t.Helper()
	loads := func(h *lab.Host) int {
		log, _ := os.ReadFile(h.Dir + "/slurmd.log")
		return strings.Count(string(log), a.reloaded)
	}
	before := []int{loads(a.Nodes[0]), loads(a.Nodes[1])}
	a.sh(command, a.Ctl)
	a.must(a.Await(a.t.Context(), bound, "reloaded nodes", func() bool {
		return loads(a.Nodes[0]) > before[0] && loads(a.Nodes[1]) > before[1]
	}))
}

func (a admin) plainJobWorks() {
	a.t.Helper()
	a.same(a.ok("srun", "-N2", "--immediate=60", "hostname"), "h1", "h2")
}

func (a admin) quickStartJobWorks() {
	a.t.Helper()
	a.same(a.ok("sh", "-c", a.job), "hello from h1", "hello from h2")
}

func (a admin) imageJobDoesNotRun() {
	a.t.Helper()
	if r := a.fails(nil, "srun", "-N2", "--image="+a.image, "echo", "RAN"); strings.Contains(r.Out, "RAN") {
		a.t.Fatal("a task ran outside its image")
	}
}

// TestQuickStart follows the manual on a cluster that is running jobs, the controller first, and then removes muster.
func TestQuickStart(t *testing.T) {
	eachSlurm(t, func(t *testing.T, in slurm.Installation) {
		a := newAdmin(t, slurm.Options{
			Slurm: in, Conf: "Prolog=@DIR@/etc/*.prolog\n",
			Files: map[string]string{"site.prolog": "#!/bin/sh\necho $SLURM_JOB_ID >@DIR@/here/last-job\n"},
		})
		h1, h2, home := a.Nodes[0], a.Nodes[1], a.Users[0].Home
		state := "cd " + a.Dir + "/etc; ls -A | grep -v before-muster; cksum *.conf; ls -A /usr/lib/muster 2>/dev/null || true"
		before := a.sh(state, h1)
		a.makeInstall()

		id, out := a.batch("#SBATCH -N2", "touch started; until [ -e go ]; do sleep 0.1; done", "srun hostname 2>warnings")
		a.sh("until [ -e "+home+"/started ]; do sleep 0.1; done", a.Ctl)
		a.reconfigure(a.controller)
		a.sh("touch "+home+"/go", a.Ctl)
		a.same(a.finished(id, out), "h1", "h2")
		a.imageJobDoesNotRun()
		a.plainJobWorks()

		a.sh(a.node, h1)
		a.sh(a.node+" --no-start; test ! -e /etc/muster/keys; systemctl restart muster-agent.service", h2) // diskless
		a.quickStartJobWorks()
		job := a.ok("srun", "-w", "h1", "--image="+a.image, "sh", "-c", "test ! -e /usr/bin/muster && echo $SLURM_JOB_ID")
		a.sh("grep -x "+job[0]+" "+h1.Dir+"/last-job", h1) // the site's prolog still runs
		a.sh("muster doctor --job "+a.image+" -- -w h1", h1)

		stale, complaint := plugin+"/spank_muster.so", "was built for Slurm"
		if in.Name == "" {
			stale, complaint = "/bin/true", "no Slurm version"
		}
		a.sh("install -m 644 "+stale+" /usr/lib/muster/spank_muster.so", h1)
		a.refuses("muster doctor", h1, complaint)
		a.sh("muster install refresh; muster doctor", h1)

		id, out = a.batch("#SBATCH --hold --image="+a.image, "srun echo RAN")
		a.sh("muster install slurm --undo", h2, a.Ctl, h1)
		a.plainJobWorks()
		a.reconfigure("scontrol reconfigure")
		a.sh("scontrol release "+id, a.Ctl)
		a.until(id, "JobState=FAILED")
		a.sh("! grep RAN "+out, a.Ctl)
		a.idle()
		a.sh("muster install slurm --undo", a.Ctl)
		a.refuses("muster install slurm --purge", h1, "controller still uses")
		a.reconfigure("scontrol reconfigure")
		a.sh("muster install slurm --purge", a.Hosts...)
		a.plainJobWorks()
		a.idle()
		if after := a.sh(state, h1); after != before {
			t.Errorf("before:\n%s\nafter:\n%s", before, after)
		}
	})
}

// TestQuickStartWithoutMunge follows the manual under auth/slurm. The second node enrolls only when it boots.
func TestQuickStartWithoutMunge(t *testing.T) {
	a := newAdmin(t, slurm.Options{Slurm: slurm.Installation{Name: "debian13", Root: tools.Dir(t, "trixie")}, SlurmAuth: true})
	a.sh("rm -f /usr/bin/munge /usr/bin/unmunge", a.Hosts...)
	a.makeInstall()
	a.reconfigure(a.controller)
	a.sh(a.node, a.Nodes[0])
	a.sh(a.node+" --no-start; test ! -e /etc/muster/keys; systemctl restart muster-agent.service", a.Nodes[1])
	a.quickStartJobWorks()
}

// TestSetupConfigless sets up nodes that get their configuration from the controller.
func TestSetupConfigless(t *testing.T) {
	long(t)
	eachSlurm(t, func(t *testing.T, in slurm.Installation) {
		a := newAdmin(t, slurm.Options{Slurm: in, Configless: true})
		a.makeInstall()
		waitsForNodes := strings.Contains(a.sh(a.controller+" --dry-run", a.Ctl), "--nodes-ready")
		if waitsForNodes {
			a.sh(a.controller, a.Ctl)
		} else {
			a.reconfigure(a.controller)
		}
		a.plainJobWorks()
		a.imageJobDoesNotRun()
		a.sh("unset SLURM_CONF; "+a.node, a.Nodes...)
		if waitsForNodes {
			a.reconfigure(a.controller + " --nodes-ready")
		}
		a.quickStartJobWorks()
		a.sh("unset SLURM_CONF; muster doctor", a.Nodes[0])
		a.idle()
	})
}
