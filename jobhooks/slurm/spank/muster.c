// The Slurm (SPANK) plug-in. It adds the container options to srun, sbatch and salloc (client.h), and on each node moves
// a step's tasks into the container:
//
//  1. init_post_opt (root) decides whether the step asked for a container, and if so creates jobs/slurm-JOB, which
//     tells the epilog that there may be something to release.
//  2. user_init (as the user, once per step) has muster create the container, and opens its namespaces.
//  3. task_init_privileged (root, in each task) copies the mounts that job_container/tmpfs gives only to tasks.
//  4. task_init (as the user, in each task) writes the task's plan, and hands it to the launcher or carries it out.
//  5. task_exit (root, after the last task) lets muster release the mounts of this step alone.
//  6. exit (root) removes the file of step 1 if muster has released the job, whose epilog may be over.
//
// A step that has only shared directories goes the same way, into namespaces with the host's mounts. If muster cannot create
// those, its tasks run without them, unless the step has been cancelled.
//
// No callback returns an error on a node: Slurm would ignore it if the plug-in is optional, and might drain the node if
// it is required. A task that cannot enter its container exits instead. All other decisions are made in muster.
//
// plugstack.conf:
//
//	optional spank_muster.so muster=PATH step=HOOKS/step jobs=DIR [config=FILE] [pyxis=1]

#include <stdint.h> // spank.h needs it
#include <sys/mman.h>

#include <slurm/slurm.h>
#include <slurm/spank.h>

#include "client.h"
#include "script.h"
#include "srun.h"
#include "status.h"
#include "task.h"

SPANK_PLUGIN(muster, 1);

static struct enter root = { .muster = "/usr/bin/muster", .scheduler = "slurm", .user_ns = -1, .mount_ns = -1 };
static const char *jobs = "/run/muster/jobs";

static spank_t spank; // of the current callback
static uint32_t job_id, step_id;
static char job_options[MAX_OPTIONS], step_options[MAX_OPTIONS];
static int wanted;    // the step asked for a container, or for shared directories
static int on_host;   // only for shared directories
static pid_t stepd;   // slurmstepd
static ino_t outside; // the mount namespace in which the container was created
static char *answer;  // muster's lines for the tasks
static size_t answer_size;
static char mark[PATH_MAX]; // jobs/slurm-JOB, if this step created it
static int released;        // the job has ended, and has nothing left on this node
static int cancelled;       // the step or its job was cancelled while the step was prepared

// With SlurmdParameters=contain_spank, user_init runs in a short-lived process that shares slurmstepd's memory but not
// its descriptors. So it queues them on this socket pair, where they stay until the tasks end.
static int mailbox[2] = { -1, -1 };

static char **job_environment(void)
{
	static char *none[] = { NULL };
	char **env = NULL;

	return spank_get_item(spank, S_JOB_ENV, &env) == ESPANK_SUCCESS && env ? env : none;
}

static const char *task_getenv(const char *name)
{
	size_t n = strlen(name);

	for (char **e = job_environment(); *e; e++)
		if (!strncmp(*e, name, n) && (*e)[n] == '=')
			return *e + n + 1;
	return "";
}

static void task_setenv(const char *name, const char *value)
{
	if (value)
		spank_setenv(spank, name, value, 1);
	else
		spank_unsetenv(spank, name);
}

// is_script reports whether the step is a batch script or salloc's shell.
static int is_script(void)
{
	return step_id >= SLURM_MAX_NORMAL_STEP_ID;
}

// script_path returns the node's copy of the batch script.
static const char *script_path(void)
{
	char **argv;
	int argc;

	return spank_get_item(spank, S_JOB_ARGV, &argc, &argv) == ESPANK_SUCCESS && argc > 0 ? argv[0] : "";
}

static ino_t mount_namespace(void)
{
	struct stat st;

	return stat("/proc/self/ns/mnt", &st) ? 0 : st.st_ino;
}

int slurm_spank_init(spank_t sp, int ac, char **av)
{
	for (int k = 0; k < ac; k++) {
		if (!strncmp(av[k], "muster=", 7))
			root.muster = av[k] + 7;
		else if (!strncmp(av[k], "step=", 5))
			root.step = av[k] + 5;
		else if (!strncmp(av[k], "config=", 7))
			root.config = av[k] + 7;
		else if (!strncmp(av[k], "jobs=", 5))
			jobs = av[k] + 5;
		else if (!strcmp(av[k], "pyxis=1") || !strcmp(av[k], "pyxis=0"))
			pyxis = av[k][6] == '1';
		else
			slurm_error("muster: plugstack.conf: unknown argument %s", av[k]);
	}
	if (spank_context() != S_CTX_SLURMD && spank_context() != S_CTX_JOB_SCRIPT)
		register_options(sp);
	return 0;
}

static void read_request(void)
{
	append(job_options, task_getenv(JOB_OPTIONS));
	if (!is_script())
		append(step_options, task_getenv(STEP_OPTIONS));
	if (!*job_options && !*step_options)
		append(job_options, replayed);
	if (!request_image(step_options)) // --export can set these on the nodes only
		select_from_pyxis_env(job_options, task_getenv("PYXIS_CONTAINER_IMAGE"), task_getenv("PYXIS_CONTAINER_NAME"));
	wanted = request_wanted(job_options, step_options, is_script()) ||
		 (!is_script() && !*step_options && request_saved(jobs, job_id));
	if (wanted && !is_script() && request_declined(jobs, job_id, job_options, step_options))
		wanted = 0;
	on_host = !wanted && !is_script() && *task_getenv(SHARED_DIRS);
	wanted |= on_host;
}

int slurm_spank_init_post_opt(spank_t sp, int ac, char **av)
{
	char path[PATH_MAX];
	int fd;

	spank = sp;
	if (spank_context() == S_CTX_LOCAL || spank_context() == S_CTX_ALLOCATOR)
		client_export(sp);
	if (spank_context() != S_CTX_REMOTE)
		return 0;
	spank_get_item(sp, S_JOB_ID, &job_id);
	spank_get_item(sp, S_JOB_STEPID, &step_id);
	if (step_id != SLURM_EXTERN_CONT)
		read_request();
	if (!wanted)
		return 0;
	stepd = getpid();
	if (socketpair(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0, mailbox))
		slurm_error("muster: socketpair: %m");
	if (!mkdir(jobs, 0711))
		chmod(jobs, 0711);
	if (snprintf(path, sizeof path, "%s/slurm-%u", jobs, job_id) < (int)sizeof path &&
	    (fd = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC | O_NOFOLLOW, 0400)) >= 0) {
		close(fd);
		strcpy(mark, path);
	}
	return 0;
}

int slurm_spank_local_user_init(spank_t sp, int ac, char **av)
{
	status_watch();
	return 0;
}

static void said(void *to, const char *kind, char *text)
{
	if (!strcmp(kind, "say"))
		slurm_spank_log("muster: %s", text);
	else if (!strcmp(kind, "fail"))
		slurm_error("muster: %s", text);
	else if (!strcmp(kind, "released"))
		released = 1;
	else if (!strcmp(kind, "cancelled"))
		cancelled = 1;
	else if (to)
		fprintf(to, "%s %s\n", kind, text);
}

// working_directory finds the step's, to which slurmstepd has changed. $PWD is only where srun was started.
static void working_directory(char cwd[PATH_MAX])
{
	uid_t user = geteuid();
	char link[64];

	memset(cwd, 0, PATH_MAX);
	// Under contain_spank, joining the job's namespace has reset ours. Raw calls change this process only.
	if (getpid() != stepd && !syscall(SYS_setresuid, -1, 0, -1)) {
		snprintf(link, sizeof link, "/proc/%d/cwd", stepd);
		if (readlink(link, cwd, PATH_MAX - 1) < 0)
			*cwd = 0;
		if (syscall(SYS_setresuid, -1, user, -1))
			_exit(1);
	}
	if (!*cwd && !getcwd(cwd, PATH_MAX))
		*cwd = 0;
}

// write_hook_environment writes the step hook's variables, each followed by a NUL. The job's own get the prefix JOB_,
// so that they cannot reconfigure muster.
static void write_hook_environment(FILE *f)
{
	const char *conf = getenv("SLURM_CONF");
	uint32_t node = 0, tasks = 0;
	char cwd[PATH_MAX];

	spank_get_item(spank, S_JOB_NODEID, &node); // node names in the job's environment may be another node's
	spank_get_item(spank, S_JOB_LOCAL_TASK_COUNT, &tasks);
	working_directory(cwd);
#define PUT(...) (fprintf(f, __VA_ARGS__), fputc(0, f))
	PUT("PATH=/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin");
	PUT("HOME=%s", task_getenv("HOME"));
	PUT("MUSTER_JOB_OPTIONS=%s", job_options);
	PUT("MUSTER_STEP_OPTIONS=%s", step_options);
	PUT("MUSTER_SCRIPT=%d", is_script());
	PUT("MUSTER_BATCH=%d", step_id == SLURM_BATCH_SCRIPT);
	PUT("MUSTER_ON_HOST=%d", on_host);
	PUT("MUSTER_TASKS=%u", tasks);
	PUT("MUSTER_WORKDIR=%s", cwd);
	PUT("SLURM_JOB_ID=%u", job_id);
	PUT("SLURM_JOB_USER=%s", task_getenv("SLURM_JOB_USER"));
	PUT("SLURM_NODEID=%u", node);
	PUT("SLURM_CONF=%s", conf ? conf : "");
	if (root.step)
		PUT("MUSTER_STEP_PROGRAM=%s", root.step);
	for (char **e = job_environment(); *e; e++)
		PUT("JOB_%s", *e);
}

static int srun_gone(void)
{
	return !srun_connected(task_getenv("SLURM_SRUN_COMM_HOST"));
}

// create_container runs the step hook. It returns 0 on success.
static int create_container(FILE *lines)
{
	static char prepared[PATH_MAX];
	char *text = NULL, **env = NULL;
	size_t size = 0, n = 0;
	FILE *f = open_memstream(&text, &size);
	int failed = 1;

	if (!f)
		return 1;
	if (!is_script() && !srun_gone()) // otherwise this step has no such connection
		root.cancelled = srun_gone;
	write_hook_environment(f);
	if (snprintf(prepared, sizeof prepared, "%s/slurm-%u.step", jobs, job_id) < (int)sizeof prepared)
		root.prepared = prepared;
	if (!fclose(f) && (env = calloc(size / sizeof "JOB_" + 1, sizeof *env))) {
		for (char *p = text; p < text + size; p += strlen(p) + 1)
			env[n++] = p;
		failed = enter_ask(&root, env, NULL, said, lines);
	}
	free(env);
	free(text);
	return failed;
}

int slurm_spank_user_init(spank_t sp, int ac, char **av)
{
	FILE *lines;
	int failed;

	spank = sp;
	if (!wanted || !(lines = open_memstream(&answer, &answer_size)))
		return 0;
	outside = mount_namespace();
	failed = create_container(lines);
	cancelled |= failed && root.cancelled && root.cancelled();
	root.host |= on_host && failed;
	if (root.cwd)
		said(lines, "cwd", root.cwd);
	if (root.save)
		said(lines, "save", root.save);
	if (step_id == SLURM_BATCH_SCRIPT)
		said(lines, "relay", "");
	if (!fclose(lines) && !failed && !root.host &&
	    fds_send(mailbox[1], (int[]){ root.user_ns, root.mount_ns, root.held }, root.stays ? 3 : 2))
		slurm_error("muster: cannot pass the container to the tasks: %m");
	enter_close(&root);
	return 0;
}

int slurm_spank_task_init_privileged(spank_t sp, int ac, char **av)
{
	if (!wanted || root.host || mount_namespace() == outside)
		return 0;
	for (size_t i = 0; i < PRIVATE_DIRS; i++) {
		uint64_t attr[4] = { 2 | 4 }; // set nosuid and nodev; older kernels keep the host's flags

		private_dirs[i].copy = syscall(OPEN_TREE, AT_FDCWD, private_dirs[i].path, 1); // OPEN_TREE_CLONE
		syscall(MOUNT_SETATTR, private_dirs[i].copy, "", AT_EMPTY_PATH, attr, sizeof attr);
	}
	return 0;
}

// write_plan returns the task's plan (see task.h), or -1. It and the descriptors that it names survive an exec.
static int write_plan(void)
{
	int fds[FDS_MAX] = { -1, -1, -1 }, plan;

	if (fds_peek(mailbox[0], fds) || (plan = memfd_create("muster-plan", 0)) < 0 || dprintf(plan, "%s", answer) < 0)
		return -1;
	for (size_t i = 0; i < PRIVATE_DIRS; i++)
		if (dprintf(plan, "attach %d %s\n", private_dirs[i].copy, private_dirs[i].path) < 0)
			return -1;
	return dprintf(plan, "ns %d %d\n", dup(fds[0]), dup(fds[1])) < 0 ? -1 : plan;
}

// use_launcher makes Slurm start the task through launch.c. It reports whether that is possible.
static int use_launcher(int plan)
{
#if SLURM_VERSION_NUMBER >= SLURM_VERSION_NUM(23, 11, 0)
	const char *slash = root.step ? strrchr(root.step, '/') : NULL;
	char path[PATH_MAX], fd[16];

	snprintf(fd, sizeof fd, "%d", plan);
	return slash && snprintf(path, sizeof path, "%.*s/launch", (int)(slash - root.step), root.step) < (int)sizeof path &&
	       !access(path, X_OK) && spank_prepend_task_argv(spank, 2, (const char *[]){ path, fd }) == ESPANK_SUCCESS;
#else
	return 0;
#endif
}

int slurm_spank_task_init(spank_t sp, int ac, char **av)
{
	const char *failure;
	char name[32];
	int plan;

	spank = sp;
	if (cancelled) {
		dprintf(2, "muster: the step was cancelled: the task is not run\n");
		_exit(1);
	}
	failure = *step_options || step_id == SLURM_EXTERN_CONT ? NULL : request_failure(jobs, job_id);
	if (!failure && !wanted && step_id == SLURM_BATCH_SCRIPT)
		failure = script_refusal(job_options, script_path());
	if (failure) {
		dprintf(2, "%s\n", failure);
		_exit(1);
	}
	if (wanted || *job_options || *step_options || request_saved(jobs, job_id))
		task_setenv(HANDLED, *task_getenv("SLURM_STEP_ID") ? task_getenv("SLURM_STEP_ID") : "batch");
	if (!wanted || root.host || on_host)
		request_export(jobs, job_id, task_setenv);
	if (!wanted || root.host)
		return 0;
	if ((plan = write_plan()) < 0 && on_host)
		return 0;
	if (plan < 0) {
		dprintf(2, "muster: the container did not start on this node: the task is not run\n");
		_exit(1);
	}
	snprintf(name, sizeof name, "slurm-%u", job_id); // in a heterogeneous job, this component's ID
	if (!on_host)
		task_setenv("MUSTER_JOB", name);
	if (!use_launcher(plan))
		task_enter(plan);
	return 0;
}

int slurm_spank_task_exit(spank_t sp, int ac, char **av)
{
	static uint32_t ended;
	uint32_t tasks = 0;
	int fds[FDS_MAX] = { -1, -1, -1 };

	spank_get_item(sp, S_JOB_LOCAL_TASK_COUNT, &tasks);
	if (!root.watches || ++ended < tasks || fds_peek(mailbox[0], fds))
		return 0;
	// Only muster's socket stays queued. The namespaces would keep alive the mounts that muster is about to release.
	recv(mailbox[0], &(char){ 0 }, 1, MSG_DONTWAIT);
	fds_send(mailbox[1], &fds[2], 1);
	close(fds[0]);
	close(fds[1]);
	enter_finish(fds[2], said);
	close(fds[2]);
	return 0;
}

int slurm_spank_exit(spank_t sp, int ac, char **av)
{
	status_correct();
	if (released && *mark)
		unlink(mark);
	if (mailbox[0] >= 0) {
		close(mailbox[0]);
		close(mailbox[1]);
	}
	return 0;
}
