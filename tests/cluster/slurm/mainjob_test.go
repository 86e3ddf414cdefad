package slurm_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

// TestMainJob is what muster is for: an ordinary user runs numpy and MPI programs from images on several nodes.
func TestMainJob(t *testing.T) {
	// MPI ranks poll, which would starve the other tests' clusters, so only the Slurm versions run in parallel.
	eachSlurm(t, func(t *testing.T, in slurm.Installation) {
		t.Parallel()
		c := newCluster(t, slurm.Options{Nodes: 2, Slurm: in})
		c.run("numpy", func() {
			const program = `import numpy, os; print(os.uname().nodename, os.getuid(), numpy.arange(5).sum())`
			c.same(c.ok("srun", "-N2", "--image="+c.push("debian-python"), "python3", "-c", program), "h1 4711 10", "h2 4711 10")
		})
		c.run("MPICH", func() { c.ring("mpich", "pmi2") })
		c.run("Open MPI", func() { c.ring("openmpi", "pmix") })
	})
}

// labMPI tells MPI libraries that the lab's nodes, which share a kernel, do not share memory.
const labMPI = "UCX_TLS=tcp,self UCX_NET_DEVICES=eth0 OMPI_MCA_pml=ob1 OMPI_MCA_btl_tcp_if_include=eth0 OMPI_MCA_mpi_yield_when_idle=1"

// pushRing pushes an image with a shell and ring.c, built with an MPI library.
func (c *cluster) pushRing(mpi string, more ...images.Entry) string {
	prefix, program := tools.Dir(c.t, mpi), filepath.Join(c.t.TempDir(), "ring")
	ctx, cancel := context.WithTimeout(c.t.Context(), bound)
	defer cancel()
	cc := exec.CommandContext(ctx, "cc", "-o", program, "-no-pie", "../../e2e/testdata/ring.c",
		"-I"+prefix+"/include", "-L"+prefix+"/lib", "-Wl,-rpath,"+prefix+"/lib", "-lmpi")
	if out, err := cc.CombinedOutput(); err != nil {
		c.t.Fatalf("%v: %s", err, out)
	}
	ring, err := os.ReadFile(program)
	c.must(err)
	libraries, err := filepath.Glob(prefix + "/lib/libmpi.so.[0-9][0-9]")
	c.must(err)
	return c.pushWith(mpi, append(more, images.File("ring", string(ring)).With(0o755, 0, 0)), append(libraries, "/bin/dash")...)
}

// ring runs ring.c with two ranks on each of two nodes.
func (c *cluster) ring(mpi, pmi string) {
	ref := c.pushRing(mpi)
	jobs, rounds := 1, 2
	if os.Getenv("MUSTER_LONG") != "" {
		jobs, rounds = 5, 10
	}
	for range jobs {
		lines := c.script("#SBATCH -N2 --ntasks-per-node=2 --image="+ref, "export "+labMPI,
			fmt.Sprintf("for i in {1..%d}; do srun --mpi=%s /ring; done", rounds, pmi))
		c.same(lines, slices.Repeat([]string{"rank 0/4 got 4", "rank 1/4 got 1", "rank 2/4 got 2", "rank 3/4 got 3"}, rounds)...)
	}
}
