package scenarios

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
)

// mpiProgram says hello from every rank, and what they add up to. Debian's OpenMPI without its headers is enough for it.
const mpiProgram = `#include <stdio.h>
#include <unistd.h>
extern int MPI_Init(int *, char ***), MPI_Comm_rank(void *, int *), MPI_Comm_size(void *, int *), MPI_Finalize(void);
extern int MPI_Allreduce(const void *, void *, int, void *, void *, void *);
extern char ompi_mpi_comm_world[], ompi_mpi_int[], ompi_mpi_op_sum[];

int main(int argc, char **argv)
{
	int rank, size, sum = -1;
	char host[64] = "";

	if (MPI_Init(&argc, &argv) || MPI_Comm_rank(ompi_mpi_comm_world, &rank) || MPI_Comm_size(ompi_mpi_comm_world, &size))
		return 1;
	if (MPI_Allreduce(&rank, &sum, 1, ompi_mpi_int, ompi_mpi_op_sum, ompi_mpi_comm_world))
		return 1;
	gethostname(host, sizeof host);
	printf("%s %d/%d %d\n", host, rank, size, sum);
	return MPI_Finalize();
}
`

// OpenMPI4 returns the program /hello for an image, and the files of Debian's Open MPI 4 that it needs. Each rank prints
// "NODE RANK/SIZE SUM".
func OpenMPI4(t testing.TB) (images.Entry, []string) {
	const libs = "/usr/lib/x86_64-linux-gnu/"
	program := filepath.Join(t.TempDir(), "hello")
	must(t, os.WriteFile(program+".c", []byte(mpiProgram), 0o644))
	if out, err := exec.Command("cc", "-O2", "-o", program, program+".c", "-l:libmpi.so.40").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	hello, err := os.ReadFile(program)
	must(t, err)
	parts := []string{libs + "libmpi.so.40"}
	for _, pattern := range []string{libs + "openmpi/lib/openmpi3/*.so", libs + "pmix2/lib/pmix/*.so"} {
		found, _ := filepath.Glob(pattern)
		for _, f := range found {
			// Fabrics that these nodes have not, and whose libraries are large.
			if !strings.Contains(f, "ucx") && !strings.Contains(f, "ofi") && !strings.Contains(f, "psm") && !strings.Contains(f, "openib") && !strings.Contains(f, "usnic") {
				parts = append(parts, f)
			}
		}
	}
	return images.File("hello", string(hello)).With(0o755, 0, 0), parts
}
