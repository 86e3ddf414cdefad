package slurm_test

import (
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
	"github.com/muster-hpc/muster/tests/registry"
)

// TestApptainerJobWithoutInstallation runs a user's unchanged script on four nodes that have nothing of muster.
func TestApptainerJobWithoutInstallation(t *testing.T) {
	apptainer, lmod := tools.Dir(t, "apptainer"), tools.Dir(t, "lmod")
	if err := os.Chmod("/dev/fuse", 0o666); err != nil { // as on real nodes
		t.Fatal(err)
	}
	c := newCluster(t, slurm.Options{Nodes: 4, Bare: true})
	c.must(os.Mkdir(c.Dir+"/modules", 0o755))
	c.must(os.WriteFile(c.Dir+"/modules/singularity", []byte("#%Module\nprepend-path PATH "+apptainer+"/bin\n"), 0o644))
	data := make([]byte, 8<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	ref := c.pushRing("mpich", images.File("data", string(data)))

	// job runs a step with an empty cache on each node, and returns the bytes that the registry has sent.
	jobs := 0
	job := func(step string, want ...string) int64 {
		t.Helper()
		jobs++
		c.Origin.ResetLog()
		c.same(c.script("#SBATCH -N4 --ntasks-per-node=2",
			fmt.Sprintf(`export MUSTER_STORE_DIR=%s/here/containers/%d; eval "$(%s activate)"`, c.Dir, jobs, binary),
			"export APPTAINER_NOHTTPS=1 MUSTER_APPTAINER=verbose "+labMPI,
			"export APPTAINER_CACHEDIR=/proc/none APPTAINER_TMPDIR=/proc/none", // so that Apptainer cannot convert the image itself
			"export MPIR_CVAR_CH4_CMA_ENABLE=0",                                // without setuid, Apptainer gives each rank its own user namespace
			"source "+lmod+"/lmod/lmod/init/bash; module use "+c.Dir+"/modules; module purge; module load singularity",
			step), want...)
		return c.Origin.Bytes(registry.Match{Kind: registry.Blob})
	}
	var ranks []string
	for i := range 8 {
		ranks = append(ranks, fmt.Sprintf("rank %d/8 got %d", i, (i+7)%8+1))
	}
	oneCopy := job("singularity pull app.sif docker://"+ref+"; echo pulled", "pulled")
	for _, step := range []string{
		"srun --mpi=pmi2 singularity exec docker://" + ref,
		tools.Dir(t, "mpich") + "/bin/mpirun -iface eth0 singularity exec docker://" + ref,
		"srun --mpi=pmi2 " + binary + " run " + ref,
	} {
		sent := job(step+" /ring", ranks...)
		t.Logf("%s: %.3f copies", step, float64(sent)/float64(oneCopy))
		if sent < oneCopy || float64(sent) > 1.1*float64(oneCopy) {
			t.Errorf("%s: the registry sent %d bytes, and one copy has %d", step, sent, oneCopy)
		}
	}
	job(`srun --mpi=pmi2 singularity exec app.sif /ring`, ranks...)
	job(`srun --ntasks-per-node=1 -n4 sh -c 'for i in 1 2; do singularity exec app.sif sh -c "echo \$APPTAINER_NAME"; done 2>&1 | grep -Ec "^app.sif$|is mounted"'`,
		"4", "4", "4", "4")

	// Without a common secret, the nodes cannot talk to each other.
	alone := `srun sh -c 'XDG_CONFIG_HOME=$MUSTER_STORE_DIR.config exec singularity exec docker://` + ref + ` /bin/sh -c "echo ran"'`
	if sent := job(alone, slices.Repeat([]string{"ran"}, 8)...); sent < 4*oneCopy {
		t.Errorf("the registry sent %d bytes, and one copy has %d", sent, oneCopy)
	}
}
