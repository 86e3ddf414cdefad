package slurm_test

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
)

func TestInstall(t *testing.T) {
	eachSlurm(t, func(t *testing.T, in slurm.Installation) {
		c := newCluster(t, slurm.Options{Nodes: 1, Slurm: in, SlurmUser: true})
		c.ok("srun", "srun", "--version")
		if help := c.Run(c.Users[0], "srun", "--help"); !strings.Contains(help.Out, "--image=") {
			t.Errorf("the plug-in is not loaded: %s", help.Err)
		}
	})
}
