package slurm_test

import (
	"fmt"

	"github.com/muster-hpc/muster/tests/cluster/internal/scenarios"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/site"
)

// mpi runs Debian's OpenMPI from inside an image, four ranks on each node, which find each other through Slurm's PMIx.
func (c *cluster) mpi() {
	hello, parts := scenarios.OpenMPI4(c.t)
	ref := c.pushWith("mpi", []images.Entry{hello}, parts...)
	lines := c.ok("env", "OMPI_MCA_pml=ob1", "OMPI_MCA_btl=self,vader,tcp", "OMPI_MCA_btl_tcp_if_include=eth0",
		"srun", "--mpi=pmix", "-N4", "--ntasks-per-node=4", "--image="+ref, "/hello")
	var want []string
	for rank := range 16 {
		want = append(want, fmt.Sprintf("h%d %d/16 120", 1+rank/4, rank))
	}
	c.same(lines, want...)
	for command, shown := range site.GuideJobs(c.t, "srun", ref) {
		c.same(c.ok("sh", "-c", "OMPI_MCA_pml=ob1 OMPI_MCA_btl=self,tcp OMPI_MCA_btl_tcp_if_include=eth0 "+command), shown...)
	}
}
