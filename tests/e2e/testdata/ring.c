// Each rank sends 1 MiB of static data to the next. Built with -no-pie, the buffers have the same address in all ranks,
// so a rank that mistakes its own PID for its neighbor's receives its own data without an error.
#include <mpi.h>
#include <stdio.h>
#include <string.h>

static char out[1 << 20], in[1 << 20];

int main(int argc, char **argv)
{
	int rank, size;

	MPI_Init(&argc, &argv);
	MPI_Comm_rank(MPI_COMM_WORLD, &rank);
	MPI_Comm_size(MPI_COMM_WORLD, &size);
	memset(out, rank + 1, sizeof out);
	MPI_Sendrecv(out, sizeof out, MPI_CHAR, (rank + 1) % size, 0, in, sizeof in, MPI_CHAR, (rank + size - 1) % size, 0,
		     MPI_COMM_WORLD, MPI_STATUS_IGNORE);
	printf("rank %d/%d got %d\n", rank, size, in[sizeof in - 1]);
	return MPI_Finalize();
}
