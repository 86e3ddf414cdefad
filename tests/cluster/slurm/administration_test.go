package slurm_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/registry"
)

// TestAdministration checks the controls that depend on the scheduler.
func TestAdministration(t *testing.T) {
	a := newAdmin(t, slurm.Options{Conf: "SuspendProgram=/bin/true\nResumeProgram=/bin/true\nSuspendTime=3600\n"})
	h1, h2 := a.Nodes[0], a.Nodes[1]
	a.makeInstall()
	a.reconfigure(a.controller)
	a.sh(a.node, h1, h2)

	stage := "muster stage --no-mount --hosts h1,h2 " + a.pushWith("small", nil, "/bin/dash")
	a.refuses("setpriv --reuid ada --regid ada --clear-groups env HOME=/ "+stage, h1, "no running job on h2")
	a.ok("srun", "-N2", "sh", "-c", "[ $SLURM_NODEID != 0 ] || "+stage)

	a.Origin.Inject(registry.Match{}, 0, registry.Answer(http.StatusServiceUnavailable, ""))
	id, _ := a.batch("#SBATCH --array=1-2 --exclusive --image="+a.image, "srun true")
	a.must(a.Await(t.Context(), bound, "a requeue on each node", func() bool {
		out, _ := a.Shell(a.Ctl, "muster status --cluster")
		return strings.Count(out, "requeued a job") == 2 && strings.Contains(out, "a registry was failing")
	}))
	a.sh("scancel "+id, a.Ctl)
	a.idle()

	a.sh("systemctl stop muster-agent.service", h2)
	a.sh("systemctl restart muster-agent.service", a.Ctl) // it must remember the dead node
	a.refuses("muster status --cluster", a.Ctl, "cannot stage images: h2")
	a.sh("scontrol update NodeName=h2 State=power_down", a.Ctl)
	a.must(a.Await(t.Context(), bound, "a node that is off", func() bool {
		out, err := a.Shell(a.Ctl, "muster status --cluster")
		return err == nil && strings.Contains(out, "off (1)")
	}))
	a.refuses("muster cache rm --cluster "+a.image, a.Ctl, "not reached, because it is powered down: h2")
}

// Debian 12's sinfo hides a cloud node that is powered down.
func TestStatusOfACloudNode(t *testing.T) {
	a := newAdmin(t, slurm.Options{Cloud: 1, Conf: "SuspendProgram=/bin/true\nResumeProgram=/bin/true\nSuspendTime=3600\n"})
	a.makeInstall()
	a.sh(a.controller, a.Ctl)
	if out := a.sh("muster status --cluster --hosts "+a.Ctl.Name+",h2", a.Ctl); !strings.Contains(out, "off (1)") {
		t.Error(out)
	}
}
