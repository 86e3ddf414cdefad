// The Flux shell plug-in. It moves the tasks of a job with -o muster.image=REF into their container.
//
//  1. shell.init (as the user, once per job and node) sends the shell's job information to "muster hook flux step". That
//     answers with environment variables and namespaces (../../enter/enter.h), or says that the job runs on the host.
//  2. task.exec (in each task, between fork and exec) joins the namespaces.
//  3. task.exit (after the last task) lets muster release the mounts of this job alone.
//
// If 1 or 2 fails, no task runs, unless the job has asked only for shared directories. All other decisions are made in
// muster. lua.d/muster.lua loads the plug-in:
//
//	plugin.load { file = "/usr/lib/muster/flux_muster.so", conf = { muster = "/usr/bin/muster", config = "/etc/muster/agent.yaml" } }

#define FLUX_SHELL_PLUGIN_NAME "muster"

#include "../../enter/enter.h"

#include <flux/core.h>
#include <flux/shell.h>

static struct enter root = { .muster = "/usr/bin/muster", .scheduler = "flux", .user_ns = -1, .mount_ns = -1 };
static char *why; // muster's error message
static int running; // tasks on this node
static int cancelled; // the job was cancelled while it was prepared
static pid_t saving; // the shell, until its container is saved or the user has been told otherwise

// Variables that each task sets to the value of another.
static struct {
	char *name, *from;
} copies[8];
static size_t ncopies;

// said handles one line of muster's answer. Messages are logged as warnings, because Flux labels those of its default
// level "(null)" in output files.
static void said(void *to, const char *kind, char *text)
{
	char *value;

	kind = enter_unescape(kind, text);
	value = strchr(text, '=');
	if (!strcmp(kind, "say")) {
		shell_warn("%s", text);
	} else if (!strcmp(kind, "fail")) {
		free(why);
		why = strdup(text);
	} else if (!strcmp(kind, "cancelled")) {
		cancelled = 1;
	} else if (!strcmp(kind, "unset")) {
		flux_shell_unsetenv(to, text);
	} else if (!strcmp(kind, "env") && value) {
		*value++ = 0;
		flux_shell_setenvf(to, 1, text, "%s", value);
	} else if (!strcmp(kind, "copy") && value) {
		if (ncopies == sizeof copies / sizeof *copies || !(copies[ncopies].name = strndup(text, value - text)) ||
		    !(copies[ncopies++].from = strdup(value + 1)))
			shell_die(1, "cannot set %s", text);
	}
}

static int is_set(const char *value)
{
	return value && *value;
}

// may_have_image looks at the job's options, those of its instance, and those of the job that has submitted it.
static int may_have_image(flux_shell_t *shell, const char *info)
{
	return strstr(info, "\"muster\":") || // in a string this key would have a backslash
	       (is_set(getenv("MUSTER_IMAGE")) && is_set(getenv("MUSTER_JOB"))) ||
	       (is_set(flux_shell_getenv(shell, "MUSTER_IMAGE")) && is_set(flux_shell_getenv(shell, "MUSTER_JOB")));
}

// warn_unsaved is called when tasks are killed, which keeps them from saving. It also runs at the shell's exit, because exit-on-error
// and exit-timeout end the shell without a callback. Only a message of the fatal level is still delivered then.
static void warn_unsaved(void)
{
	if (saving == getpid())
		flux_shell_log(FLUX_SHELL_PLUGIN_NAME, FLUX_SHELL_FATAL, __FILE__, __LINE__,
			       "the job was killed or aborted, so this node's container was probably not saved");
	saving = 0;
}

static int shell_init(flux_plugin_t *p, const char *topic, flux_plugin_arg_t *args, void *data)
{
	flux_shell_t *shell = flux_plugin_get_shell(p);
	char *info = NULL, *line = NULL;
	const char *pmi = flux_conf_builtin_get("pmi_library_path", FLUX_CONF_AUTO);
	uint32_t brokers = 0;
	int failed, required, local = 0;

	if (flux_shell_get_info(shell, &info) < 0 || flux_shell_rank_info_unpack(shell, -1, "{s:i}", "ntasks", &local) < 0) {
		shell_die(1, "cannot read the job's information: %s", strerror(errno));
		return -1;
	}
	required = may_have_image(shell, info);
	flux_get_size(flux_shell_get_flux(shell), &brokers);
	if (pmi) // tasks get this variable only after their container has been created
		setenv("FLUX_PMI_LIBRARY_PATH", pmi, 1);
	failed = asprintf(&line, "{\"local_ntasks\":%d,\"brokers\":%u,%s\n", local, brokers, info + 1) < 0 ||
		 enter_ask(&root, environ, line, said, shell);
	free(info);
	free(line);
	if (failed && !required && !cancelled) {
		shell_warn("reading the originals of the shared directories: %s", why ? why : "out of memory");
		enter_close(&root);
		return 0;
	}
	if (failed) {
		shell_die(1, "%s", why ? why : "out of memory");
		return -1;
	}
	running = local;
	if (root.save) {
		saving = getpid();
		atexit(warn_unsaved);
	}
	if (root.cwd)
		flux_shell_setenvf(shell, 1, "PWD", "%s", root.cwd);
	return 0;
}

static int task_init(flux_plugin_t *p, const char *topic, flux_plugin_arg_t *args, void *data)
{
	for (size_t i = 0; i < ncopies; i++) {
		flux_cmd_t *cmd = flux_shell_task_cmd(flux_shell_current_task(flux_plugin_get_shell(p)));
		const char *value = flux_cmd_getenv(cmd, copies[i].from);

		if (value)
			flux_cmd_setenvf(cmd, 1, copies[i].name, "%s", value);
	}
	return 0;
}

// from_shell opens a file that the shell has open. The shell closes everything in a task before task.exec.
static int from_shell(int fd)
{
	char path[64];

	snprintf(path, sizeof path, "/proc/%d/fd/%d", getppid(), fd);
	return open(path, O_RDONLY | O_CLOEXEC);
}

static int task_exec(flux_plugin_t *p, const char *topic, flux_plugin_arg_t *args, void *data)
{
	struct enter e = root;

	if (root.user_ns < 0)
		return 0;
	// Saving makes the task a child of this process. Flux signals this one's group, and gives the child another.
	if ((e.relay = e.save != NULL))
		setpgid(0, 0);
	e.user_ns = from_shell(root.user_ns);
	e.mount_ns = from_shell(root.mount_ns);
	enter_join(&e, "of the job", NULL);
	return 0;
}

static int task_exit(flux_plugin_t *p, const char *topic, flux_plugin_arg_t *args, void *data)
{
	if (saving && flux_subprocess_signaled(flux_shell_task_subprocess(flux_shell_current_task(flux_plugin_get_shell(p)))) == SIGKILL)
		warn_unsaved();
	if (--running > 0)
		return 0;
	saving = 0;
	if (root.watches) {
		enter_close_namespaces(&root);
		enter_finish(root.held, said);
	}
	return 0;
}

static int shell_exit(flux_plugin_t *p, const char *topic, flux_plugin_arg_t *args, void *data)
{
	warn_unsaved();
	enter_close(&root);
	return 0;
}

static const struct flux_plugin_handler handlers[] = {
	{ "shell.init", shell_init, NULL },
	{ "task.init", task_init, NULL },
	{ "task.exec", task_exec, NULL },
	{ "task.exit", task_exit, NULL },
	{ "shell.exit", shell_exit, NULL },
	{ 0 },
};

int flux_plugin_init(flux_plugin_t *p)
{
	const char *muster = NULL, *config = NULL;

	if (flux_plugin_conf_unpack(p, "{s?s s?s}", "muster", &muster, "config", &config) == 0) {
		if (muster)
			root.muster = strdup(muster);
		if (config)
			root.config = strdup(config);
	}
	return flux_plugin_register(p, FLUX_SHELL_PLUGIN_NAME, handlers);
}
