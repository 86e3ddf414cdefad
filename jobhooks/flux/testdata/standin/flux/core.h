// What muster's shell plug-in uses of Flux, declared as flux-core 0.88 has it, so that the plug-in can be built and run where no Flux is.
#pragma once

#include <stdint.h>

typedef struct flux_handle flux_t;

enum flux_conf_builtin_hint { FLUX_CONF_AUTO = 2 };

const char *flux_conf_builtin_get(const char *name, enum flux_conf_builtin_hint);
int flux_get_size(flux_t *, uint32_t *size);

typedef struct flux_plugin flux_plugin_t;
typedef struct flux_plugin_arg flux_plugin_arg_t;
typedef int (*flux_plugin_f)(flux_plugin_t *, const char *topic, flux_plugin_arg_t *, void *);

struct flux_plugin_handler {
	const char *topic;
	flux_plugin_f cb;
	void *data;
};

int flux_plugin_register(flux_plugin_t *, const char *name, const struct flux_plugin_handler[]);
int flux_plugin_conf_unpack(flux_plugin_t *, const char *fmt, ...);

typedef struct flux_command flux_cmd_t;

const char *flux_cmd_getenv(const flux_cmd_t *, const char *name);
int flux_cmd_setenvf(flux_cmd_t *, int overwrite, const char *name, const char *fmt, ...);
