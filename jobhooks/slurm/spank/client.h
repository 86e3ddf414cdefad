// The plug-in's part in srun, sbatch and salloc: it collects the options and exports them (see request.h).

#pragma once

#include <ctype.h>
#include <pwd.h>

#include "request.h"

static int on_option(int index, const char *value, int remote);

#define OPTION(name, arg, help) { name, arg, "[muster] " help, 1, 0, on_option },
#define FLAG(name, help) { name, NULL, "[muster] " help, 0, 0, on_option },
static struct spank_option options[] = {
#include "options.h"
};

static int pyxis; // plugstack.conf has pyxis=1

static char given[MAX_OPTIONS];    // options of the component being parsed
static char replayed[MAX_OPTIONS]; // what Slurm itself passed on; only used if an older plug-in submitted the job

// refuse ends a client. Slurm ignores errors that an optional plug-in returns.
static void refuse(const char *why)
{
	slurm_error("muster: %s", why);
	exit(1);
}

static void append(char *list, const char *text)
{
	size_t used = strlen(list), n = strlen(text);

	if (used + n < MAX_OPTIONS)
		memcpy(list + used, text, n + 1);
	else if (spank_context() != S_CTX_REMOTE)
		refuse("the container options exceed 32 KiB");
}

static void append_setting(char *list, const char *name, const char *value)
{
	append(list, name);
	append(list, "=");
	for (const unsigned char *c = (const unsigned char *)value; *c; c++) {
		char text[4];

		snprintf(text, sizeof text, (*c < 128 && isalnum(*c)) || strchr("/.:_-@+", *c) ? "%c" : "%%%02X", *c);
		append(list, text);
	}
	append(list, "&");
}

// from_environment reports whether Slurm took a value from the environment rather than the command line.
static int from_environment(const char *value)
{
	for (char **e = environ; value && *e; e++)
		if (value == *e + strcspn(*e, "=") + 1)
			return 1;
	return 0;
}

static int on_option(int index, const char *value, int remote)
{
	const struct spank_option *o = &options[index];
	int own = !remote && !from_environment(value);

	if (!o->has_arg || !value)
		value = "";
	if (own && o->has_arg && !*value) {
		slurm_error("muster: --%s needs a value", o->name);
		return -1;
	}
	if (own && !strcmp(o->name, "image") && !strchr(value, '/') && strpbrk(value, " \t\n")) {
		slurm_error("muster: --image: a reference cannot contain blanks");
		return -1;
	}
	append_setting(own ? given : replayed, o->name, value);
	return 0;
}

static void register_options(spank_t sp)
{
	for (size_t i = 0; i < sizeof options / sizeof *options; i++) {
		options[i].val = i;
		if (pyxis || !strstr(options[i].name, "container-"))
			spank_option_register(sp, &options[i]);
	}
}

// extend applies more options to a list. Options that select an image start afresh.
static void extend(char *list, const char *more)
{
	if (request_image(more))
		*list = 0;
	else if (!strcmp(list, more))
		return;
	append(list, more);
}

// remove_settings deletes the settings with one of two names from a list. It reports whether there were any.
static int remove_settings(char *list, const char *name, const char *alias)
{
	const char *value;
	int found = 0;

	for (; (value = request_value(list, name, alias)); found = 1) {
		char *start = list + (value - list);
		const char *rest = value + strcspn(value, "&");

		while (start > list && start[-1] != '&')
			start--;
		rest += *rest == '&';
		memmove(start, rest, strlen(rest) + 1);
	}
	return found;
}

// select_from_pyxis_env adds the container that pyxis's variables select. muster reads the other PYXIS_* variables.
static void select_from_pyxis_env(char *list, const char *image, const char *name)
{
	if (!pyxis || request_image(list))
		return;
	if (image && *image)
		append_setting(list, "container-image", image);
	else if (name && *name && !request_value(list, "image-name", "container-name"))
		append_setting(list, "container-name", name);
}

// export_value decodes a value of a list, and passes it to the prolog as SPANK_name.
static void export_value(spank_t sp, const char *name, const char *encoded)
{
	static char value[MAX_OPTIONS];
	char *to = value;

	if (!encoded)
		return;
	for (; *encoded && *encoded != '&'; to++)
		if (sscanf(encoded, "%%%2hhx", (unsigned char *)to) == 1 && encoded[2])
			encoded += 3;
		else
			*to = *encoded++;
	*to = 0;
	if (spank_job_control_setenv(sp, name, value, 1) != ESPANK_SUCCESS)
		refuse("cannot pass the image to the job");
}

// has_auth_env reports whether registry credentials may depend on the job's environment, which a prolog does not get.
static int has_auth_env(const char *list)
{
	static const char *suffixes[] = { "DOCKER_CONFIG=", "_AUTH_FILE=", "DOCKER_AUTH_CONFIG=", "_DOCKER_PASSWORD=", "_CONFIGDIR=",
					  "ENROOT_CONFIG_PATH=", "ENROOT_SYSCONF_PATH=", "XDG_CONFIG_HOME=" };
	const struct passwd *account = getpwuid(getuid());

	if (account && getenv("HOME") && strcmp(getenv("HOME"), account->pw_dir))
		return 1;
	for (char **e = environ; *e; e++)
		for (size_t i = 0; i < sizeof suffixes / sizeof *suffixes; i++)
			if (strstr(*e, suffixes[i]))
				return 1;
	return request_value(list, "container-image", "container-image") != NULL; // enroot's file can use any variable
}

// leave_parent_job keeps a job that another one submits from using what belongs to that one. Slurm passes on its variables.
static void leave_parent_job(spank_t sp, char *inherited, const char *own)
{
	unsetenv("MUSTER_JOB");
	unsetenv("MUSTER_ROOTFS");
	unsetenv("MUSTER_BUNDLE");
	if (request_image(own))
		return;
	if (remove_settings(inherited, "image-save", "container-save") && !request_value(own, "image-save", "container-save"))
		slurm_spank_log("muster: the new job does not inherit --image-save, which would replace this job's file");
	export_value(sp, "MUSTER_INHERITED_IMAGE", request_image(inherited));
}

// explain_save tells the user if a job or step will not save a container, although it has the option.
static void explain_save(const char *list)
{
	if (!request_value(list, "image-save", "container-save"))
		return;
	if (request_image(list) && !request_wanted(list, "", 0))
		slurm_spank_log("muster: with --image=none there is no container, so nothing is saved");
	else if (spank_context() == S_CTX_ALLOCATOR && !request_wanted(list, "", 1))
		slurm_spank_log("muster: --image-save applies to each step that srun starts without an --image of its own; "
				"the job's script runs on the host, so without such a step nothing is saved");
}

// export_step sets the variables that srun passes to its tasks.
static void export_step(const char *job, const char *step, int components_differ)
{
	// All components get the same environment, and only a new job has prologs that can tell them apart.
	if (components_differ && getenv("SLURM_JOB_ID"))
		refuse("the components of one step cannot have different container options: give them to sbatch or salloc, "
		       "or start each component with its own srun");
	if (components_differ)
		step = PER_COMPONENT;
	if (*step && setenv(STEP_OPTIONS, step, 1))
		refuse("cannot pass the container options to the step");
	if (request_wanted(job, step, 0)) // arms the guard on nodes with an older muster
		setenv("MUSTER_STEP_IMAGE", "requested", 1);
}

static int uses_real_pyxis(void)
{
	return spank_context() == S_CTX_LOCAL &&
	       (getenv("_SLURM_SPANK_OPTION_pyxis_container_image") || getenv("_SLURM_SPANK_OPTION_pyxis_container_name"));
}

// client_export runs once per component of a job, after its options have been parsed.
static void client_export(spank_t sp)
{
	static char inherited[MAX_OPTIONS], own[MAX_OPTIONS], first[MAX_OPTIONS], all[MAX_OPTIONS];
	static int components, differ;

	if (components++ == 0) {
		if (getenv(JOB_OPTIONS))
			append(inherited, getenv(JOB_OPTIONS));
		else
			append(own, replayed);
	}
	extend(own, given); // a component without an image continues the previous one's options
	*given = 0;
	if (!request_image(inherited))
		select_from_pyxis_env(own, getenv("PYXIS_CONTAINER_IMAGE"), getenv("PYXIS_CONTAINER_NAME"));
	// A real pyxis starts this step's container, possibly from the job's image through the importer.
	if (uses_real_pyxis() && getenv(SHARED_DIRS) && *getenv(SHARED_DIRS)) { // it could not enter its own from ours
		slurm_spank_log("muster: reading the original of %s: pyxis creates the step's container", getenv(SHARED_DIRS));
		unsetenv(SHARED_DIRS);
	}
	if (uses_real_pyxis() && (*own || *inherited)) {
		if (request_wanted("", own, 0))
			refuse("the --image options cannot be combined with pyxis's --container options");
		extend(own, "image=none&");
	}
	if (components == 1)
		strcpy(first, own);
	differ |= strcmp(first, own) != 0;

	if (spank_context() == S_CTX_ALLOCATOR && getenv("SLURM_JOB_ID"))
		leave_parent_job(sp, inherited, own);
	strcpy(all, inherited);
	extend(all, own);
	explain_save(all);
	if (*all && spank_job_control_setenv(sp, "MUSTER_OPTIONS", all, 1) != ESPANK_SUCCESS)
		refuse("cannot pass the container options to the job");
	export_value(sp, "MUSTER_IMAGE", request_image(all));
	export_value(sp, "MUSTER_READY", request_value(all, "image-ready", "image-ready"));
	if (request_image(all) && has_auth_env(all))
		export_value(sp, "MUSTER_AUTH_ENV", "1");

	// These describe the step from which this client was started.
	unsetenv(STEP_OPTIONS);
	unsetenv(HANDLED);
	unsetenv("MUSTER_STEP_IMAGE");
	if (spank_context() == S_CTX_LOCAL)
		export_step(inherited, own, differ);
}
