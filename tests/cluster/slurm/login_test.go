package slurm_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/internal/site"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

// TestSetupAndReports sets up a cluster whose queue is never empty. Jobs run on h1, and h2 serves as a login node.
func TestSetupAndReports(t *testing.T) {
	a := newAdmin(t, slurm.Options{Slurm: slurm.Installation{Name: "debian13", Root: tools.Dir(t, "trixie")}})
	h1, login, ada, bob := a.Nodes[0], a.Nodes[1], a.Users[0], a.Users[1]
	a.makeInstall()
	a.batch("#SBATCH --hold", "true")
	a.reconfigure(a.controller)
	a.sh("scontrol show config | grep 'PrologFlags.*Alloc'", a.Ctl)
	a.sh(site.DeadFileSystem("scratch")+a.node+"; grep /srv/scratch /etc/muster/agent.yaml; muster doctor | grep 'ok *binds'", h1)

	image := "--image=" + a.shell("reported")
	plain, out := a.batch("#SBATCH -w h1 "+image, "srun sh -c true")
	a.finished(plain, out)
	array := a.ok("sbatch", "--parsable", "--wait", "--array=1-2", "-w", "h1", image, "--wrap", "srun sh -c true")[0]

	// report returns the names of the jobs that are reported, or the error message.
	report := func(h *lab.Host, uid int, args string) string {
		t.Helper()
		out, err := a.Shell(h, fmt.Sprintf("setpriv --reuid %d --regid %[1]d --clear-groups muster report -q %s", uid, args))
		t.Logf("%s, user %d: report %s: %v\n%s", h.Name, uid, args, err, out)
		if err != nil {
			return out
		}
		return fmt.Sprint(strings.Count(out, "was mounted on 1 of 1"), " reported")
	}
	expect := func(got, want string) {
		t.Helper()
		if !strings.Contains(got, want) || strings.Contains(got, "try:") {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	reportsFrom := func(h *lab.Host) {
		t.Helper()
		for id, want := range map[string]string{
			plain: "1 reported", plain + ".0": "1 reported", "slurm-" + plain: "1 reported", array + "_1": "1 reported", array + "_2": "1 reported",
			array: "2 reported", "9999": "check the job ID", "9999_1": "$SLURM_JOB_ID",
		} {
			expect(report(h, ada.ID, id), want)
		}
		expect(report(h, 0, plain), "1 reported")
		expect(report(h, bob.ID, plain), "no stage of it by this user")
	}
	reportsFrom(a.Ctl)
	reportsFrom(login) // without an agent or settings
	a.sh(a.node, login)
	reportsFrom(login)
	expect(a.sh("muster report "+array, login), "\n  "+array+"_2: ")
	since := "setpriv --reuid %d --regid %[1]d --clear-groups muster report --since 1d"
	expect(a.sh(fmt.Sprintf(since, ada.ID), login), "3 stages on")
	expect(a.sh(fmt.Sprintf(since, bob.ID), login), "\n0 stages on")

	het, out := a.batch("#SBATCH -w h1 --image-host-script "+image, "#SBATCH hetjob", "#SBATCH -w h2 --image-host-script "+image, "true")
	a.finished(het, out)
	expect(report(login, ada.ID, het+"+0"), "1 reported")
	expect(report(login, ada.ID, het+"+1"), "1 reported")
	expect(report(login, ada.ID, het), "2 reported")

	// A node that is down is named, and its jobs are reported, also by a controller that has restarted since.
	a.sh("systemctl stop muster-agent.service", h1)
	a.sh("systemctl restart muster-agent.service", a.Ctl)
	expect(a.sh("muster report --since 1d", a.Ctl), "(h1) did not answer")
	expect(report(login, ada.ID, plain), "1 reported")
	a.sh("systemctl stop muster-issuer.service", a.Ctl)
	expect(report(login, ada.ID, plain), "run this on one of the job's nodes or on the controller")
	expect(report(h1, ada.ID, plain), "run this on one of the job's nodes or on the controller")

	a.idle()
	a.sh("muster install slurm --undo; ! sed 's|"+os.TempDir()+"||g' $SLURM_CONF | grep muster", a.Ctl)
}
