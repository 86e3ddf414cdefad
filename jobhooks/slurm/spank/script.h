// A batch script runs on the host, also in a job with an image. One that starts no step and no container would do its work
// with the host's programs, so it is refused.

#pragma once

#include <regex.h>

#include "request.h"

// The same as in cmd/muster/internal/container/jobopts/script.go.
static const char starts_container_pattern[] =
	"^(([^#]|[^#[:space:]]#+)*[^#[:alnum:]_])?"
	"(srun|flux[[:blank:]]+(run|submit|bulksubmit|batch)|MUSTER_ROOTFS|MUSTER_BUNDLE|ch-run|"
	"(muster|apptainer|singularity|enroot|podman|docker)([[:blank:]].*)?[[:blank:]](run|exec|shell|start))([^[:alnum:]_.-]|$)";

// script_refusal returns why a job with these options must not run the batch script at path on the host, or NULL.
static const char *script_refusal(const char *job, const char *path)
{
	FILE *script;
	regex_t pattern;
	char *line = NULL;
	size_t size = 0;
	int found = 0;

	if (!request_image(job) || !request_wanted(job, "", 0) || request_value(job, "image-host-script", "image-host-script"))
		return NULL;
	if (!(script = fopen(path, "re")) || regcomp(&pattern, starts_container_pattern, REG_EXTENDED | REG_NOSUB | REG_NEWLINE))
		return "muster: cannot read the job's script to see whether it uses the image\n"
		       "try: add --image-host-script to skip this check";
	while (!found && getline(&line, &size, script) >= 0)
		found = !regexec(&pattern, line, 0, NULL, 0);
	free(line);
	regfree(&pattern);
	fclose(script);
	if (found)
		return NULL;
	return "muster: the job has an image, but its script starts no step and no container, so it would run on the host\n"
	       "try: put srun before the program, or add --image-host-script if the script is meant to run on the host";
}
