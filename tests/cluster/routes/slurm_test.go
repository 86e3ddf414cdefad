package routes

import (
	"fmt"
	"os"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	hostsetup "github.com/muster-hpc/muster/tests/internal/site"
)

var slurmCommands = batchCommands{
	submit:  "sbatch --parsable -p shared -N%d -w %s --ntasks-per-node=2 %s %s",
	step:    "srun -N%d -w %s -n%d -m cyclic %s %s",
	cancel:  "scancel %s",
	running: "squeue -h -o %%i | grep -x %s || true",
}

// slurmScheduler runs jobs under Slurm. The tests of commands such as 'muster run' also use this scheduler.
type slurmScheduler struct{ cluster *slurm.Cluster }

func (s *site) startSlurm(t *testing.T) error {
	plugin := s.dir + "/plugin"
	if !exists(plugin) {
		if err := slurm.BuildPlugin(hostsetup.Top, plugin); err != nil {
			return err
		}
	}
	dir, err := os.MkdirTemp(s.dir, "")
	if err != nil {
		return err
	}
	if err := os.Chmod(dir, 0o755); err != nil {
		return err
	}
	cluster, err := slurm.New(s.t.Context(), slurm.Options{
		Nodes: siteNodes, Bare: true, SlurmUser: true, Dir: dir, Upstream: s.registry,
		Conf: "PartitionName=shared Nodes=@NODES@ OverSubscribe=FORCE:32 State=UP\n", // jobs share nodes, so parallel tests do not queue
	})
	if err != nil {
		return err
	}
	s.scheduler, s.env = slurmScheduler{cluster}, cluster.Env()
	if err := s.adopt(cluster.Lab); err != nil {
		return err
	}
	if err := s.prepareNodes(t, plugin+"/step"); err != nil || !s.agents {
		return err
	}
	if err := s.setUpAgents("--from " + plugin); err != nil {
		return err
	}
	// The nodes reload their configuration shortly after 'muster setup' has changed it. Retry a probe job until all nodes have reloaded.
	probe := fmt.Sprintf("srun -N%d --image=%s /bin/sh -c true", siteNodes, s.Ref(programsImage))
	within(bound, func() bool {
		_, err = s.run(user{id: cluster.Users[0].ID, home: cluster.Users[0].Home}, s.login, probe)
		return err == nil
	})
	return err
}

func (s slurmScheduler) newUser(c *cell, number int) user {
	u, err := s.cluster.AddUser(c.name, 20000+number)
	c.must(err)
	return user{id: u.ID, home: u.Home}
}

func (slurmScheduler) submit(c *cell, src *source, settings string) allocation {
	return slurmCommands.submitJob(c, src, settings)
}
