// Enters a step's container and executes a task:
//
//	launch PLAN-FD COMMAND [ARGUMENT...]
//
// The plug-in prepends it to each task's command. That way Slurm runs TaskProlog and --task-prolog on the host, where
// their interpreters and tools are. It is linked statically because it starts with the job's LD_* variables.

#include "task.h"

static const char *task_getenv(const char *name)
{
	const char *value = getenv(name);

	return value ? value : "";
}

static void task_setenv(const char *name, const char *value)
{
	if (value)
		setenv(name, value, 1);
	else
		unsetenv(name);
}

int main(int argc, char **argv)
{
	char **command = argv + 2;
	int cause;

	if (argc < 3 || !**command) {
		fputs("usage: launch PLAN-FD COMMAND [ARGUMENT...]\n", stderr);
		return 2;
	}
	task_enter(atoi(argv[1]));
	// The rest follows slurmstepd: --bcast=DIR/ implies a file name, PATH comes before the working directory, and the
	// exit code is errno.
	if (command[0][strlen(*command) - 1] == '/' &&
	    asprintf(command, "%sslurm_bcast_%s.%s_%s", *command, task_getenv("SLURM_JOB_ID"), task_getenv("SLURM_STEP_ID"),
		     task_getenv("SLURMD_NODENAME")) < 0)
		return 1;
	execvp(*command, command);
	if (errno == ENOENT)
		execv(*command, command);
	cause = errno;
	fprintf(stderr, "muster: execve(): %s: %m\n", *command);
	return cause;
}
