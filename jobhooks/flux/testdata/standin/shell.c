// A stand-in for flux-shell: standin-shell PLUGIN INFO.json COMMAND [ARG…]
//
// It loads the plug-in and starts the command twice, as two tasks, with what flux-shell 0.88 does around that: shell.init once; for each task a
// fork, every descriptor above the standard ones closed, task.exec, execvp; shell.exit once. The job's environment is this process's and what the
// plug-in sets. The exit code is the last task's.
//
// If STANDIN_JOB_ENVIRON names a file in the format of /proc/PID/environ, that is the job's environment, and there is one task.

#include <dlfcn.h>
#include <errno.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "flux/core.h"
#include "flux/shell.h"

static const struct flux_plugin_handler *handlers;
static char *info;
static char *names[256], *values[256]; // changes to the tasks' environment; NULL removes a variable
static int set, tasks = 2;
static int status; // of the last task

int flux_plugin_register(flux_plugin_t *p, const char *name, const struct flux_plugin_handler t[])
{
	handlers = t;
	return 0;
}

// flux_plugin_conf_unpack gives a string of the environment, CONF_key, for each key.
int flux_plugin_conf_unpack(flux_plugin_t *p, const char *fmt, ...)
{
	char name[64];
	va_list ap;

	va_start(ap, fmt);
	for (const char *k = strchr(fmt, 's'); k; k = strstr(k + 1, "s?")) {
		const char *key = va_arg(ap, const char *), **to = va_arg(ap, const char **);
		snprintf(name, sizeof name, "CONF_%s", key);
		if (getenv(name))
			*to = getenv(name);
	}
	va_end(ap);
	return 0;
}

flux_shell_t *flux_plugin_get_shell(flux_plugin_t *p) { return NULL; }
flux_t *flux_shell_get_flux(flux_shell_t *s) { return NULL; }
const char *flux_conf_builtin_get(const char *name, enum flux_conf_builtin_hint hint) { return NULL; }

int flux_get_size(flux_t *h, uint32_t *size)
{
	*size = 1;
	return 0;
}

int flux_shell_get_info(flux_shell_t *s, char **json)
{
	*json = strdup(info);
	return *json ? 0 : -1;
}

int flux_shell_setenvf(flux_shell_t *s, int overwrite, const char *name, const char *fmt, ...)
{
	va_list ap;

	va_start(ap, fmt);
	names[set] = strdup(name);
	if (set < 255 && vasprintf(&values[set], fmt, ap) >= 0)
		set++;
	va_end(ap);
	return 0;
}

int flux_shell_unsetenv(flux_shell_t *s, const char *name)
{
	if (set < 255)
		names[set++] = strdup(name);
	return 0;
}

const char *flux_shell_getenv(flux_shell_t *s, const char *name)
{
	for (int k = set - 1; k >= 0; k--)
		if (!strcmp(names[k], name))
			return values[k];
	return NULL;
}

// flux_shell_rank_info_unpack knows only "ntasks".
int flux_shell_rank_info_unpack(flux_shell_t *s, int rank, const char *fmt, ...)
{
	va_list ap;

	va_start(ap, fmt);
	va_arg(ap, const char *);
	*va_arg(ap, int *) = tasks;
	va_end(ap);
	return 0;
}

flux_shell_task_t *flux_shell_current_task(flux_shell_t *s) { return NULL; }
flux_subprocess_t *flux_shell_task_subprocess(flux_shell_task_t *t) { return NULL; }
int flux_subprocess_signaled(flux_subprocess_t *p) { return WIFSIGNALED(status) ? WTERMSIG(status) : -1; }

// Per-task variables are tested with the real Flux only.
flux_cmd_t *flux_shell_task_cmd(flux_shell_task_t *t) { abort(); }
const char *flux_cmd_getenv(const flux_cmd_t *c, const char *name) { abort(); }
int flux_cmd_setenvf(flux_cmd_t *c, int overwrite, const char *name, const char *fmt, ...) { abort(); }

void flux_shell_log(const char *component, int level, const char *file, int line, const char *fmt, ...)
{
	va_list ap;

	va_start(ap, fmt);
	fprintf(stderr, "%s: ", component);
	vfprintf(stderr, fmt, ap);
	fputc('\n', stderr);
	va_end(ap);
}

void flux_shell_fatal(const char *component, const char *file, int line, int errnum, int code, const char *fmt, ...)
{
	va_list ap;

	va_start(ap, fmt);
	fprintf(stderr, "FATAL: %s: ", component);
	vfprintf(stderr, fmt, ap);
	fputc('\n', stderr);
	va_end(ap);
	exit(code);
}

static void call(const char *topic)
{
	for (const struct flux_plugin_handler *h = handlers; h->topic; h++)
		if (!strcmp(h->topic, topic))
			h->cb(NULL, topic, NULL, h->data);
}

static void read_job_environment(const char *path)
{
	FILE *f = fopen(path, "r");
	char *line = NULL, *value;
	size_t size = 0;

	if (!f)
		exit(125);
	while (getdelim(&line, &size, 0, f) > 0 && (value = strchr(line, '='))) {
		*value++ = 0;
		flux_shell_setenvf(NULL, 1, line, "%s", value);
	}
	fclose(f);
	tasks = 1;
}

int main(int ac, char **av)
{
	int (*init)(flux_plugin_t *);
	void *so;
	FILE *f;
	size_t size = 0;

	if (ac < 4 || !(so = dlopen(av[1], RTLD_NOW)) || !(init = (int (*)(flux_plugin_t *))dlsym(so, "flux_plugin_init")) || !(f = fopen(av[2], "r"))) {
		fprintf(stderr, "standin-shell: %s\n", ac < 4 ? "PLUGIN INFO.json COMMAND" : dlerror());
		return 125;
	}
	if (getdelim(&info, &size, 0, f) < 0 || init(NULL) < 0)
		return 125;
	fclose(f);
	if (getenv("STANDIN_JOB_ENVIRON"))
		read_job_environment(getenv("STANDIN_JOB_ENVIRON"));
	call("shell.init");
	for (int task = 0; task < tasks; task++) {
		pid_t pid = fork();
		if (pid == 0) {
			for (int fd = 3; fd < 1024; fd++)
				close(fd);
			call("task.exec");
			if (getenv("STANDIN_JOB_ENVIRON"))
				clearenv();
			for (int k = 0; k < set; k++)
				values[k] ? setenv(names[k], values[k], 1) : unsetenv(names[k]);
			execvp(av[3], av + 3);
			dprintf(2, "standin-shell: %s: %s\n", av[3], strerror(errno));
			_exit(127);
		}
		if (pid < 0 || waitpid(pid, &status, 0) < 0)
			return 125;
		call("task.exit");
	}
	call("shell.exit");
	return WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
}
