package setup

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/jobhooks/slurm"
)

func TestChangedNodes(t *testing.T) {
	const loaded = "NodeName=n1 Arch=x86_64 State=IDLE\nNodeName=n2 State=DOWN Reason=bad disk #3\nNodeName=d1 State=IDLE+DYNAMIC_NORM"
	for conf, want := range map[string]string{
		"NodeName=DEFAULT CPUs=8\nNodeName=n[1-2]":       "",
		"NodeName=n[1-2]\nNodeName=c[1-2] State=CLOUD":   "",
		"NodeName=n[1-2]\nNodeName=c[1-3] State=CLOUD":   "c1,c2,c3",
		"NodeName=n1\nNodeName=n2 State=CLOUD":           "",
		"NodeName=n[1-2]\nNodeName=n3 NodeAddr=10.0.0.3": "n3",
		"NodeName=n1\n#NodeName=n2":                      "n2",
		"NodeName=n[1,3]":                                "n2,n3",
	} {
		if got := strings.Join(changedNodes(slurm.Cluster{Conf: conf}, loaded, 4), ","); got != want {
			t.Errorf("%q: got %q, want %q", conf, got, want)
		}
	}
}

func TestOldControllerNeedsARestartForNewHooks(t *testing.T) {
	const without = "EpilogSlurmctld         = (null)\nPrologSlurmctld         = /etc/slurm/own\n"
	with := strings.Replace(without, "(null)", "/etc/slurm/own", 1)
	old, recent := slurm.ParseVersion("22.05.8"), slurm.ParseVersion("24.11.5")
	if !ignoresNewHooks(old, without) || ignoresNewHooks(old, with) || ignoresNewHooks(recent, without) {
		t.Error("only 22.05 without an EpilogSlurmctld needs a restart")
	}
}
