// Runs one of muster's hooks for Slurm:
//
//	ask SOCKET MUSTER [--config FILE] hook slurm NAME
//
// Starting muster takes longer than most hooks have to do, and a job waits for its nodes' prologs. So this hands the arguments and the environment to the
// agent, which runs the hook within itself (cmd/muster/internal/scheduler/prolog/server.go). Where no agent takes it, or one that has taken it falls silent, muster is run after all:
// hooks may be run twice.
//
// What the agent answers is for standard error, but for a zero and the byte behind it: "+", it is still at it, or the exit code's digit.

#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <sys/un.h>
#include <unistd.h>

extern char **environ;

#ifndef SILENCE
#define SILENCE 5 // s; the agent says each second that it is at it
#endif

// pack puts strings one behind the other, each with its zero; with a NULL buffer it only counts.
static size_t pack(char *buf, char **strings)
{
	size_t n = 0;

	for (; *strings; strings++) {
		size_t len = strlen(*strings) + 1;
		if (buf)
			memcpy(buf + n, *strings, len);
		n += len;
	}
	return n;
}

// ask returns the hook's exit code, or -1 when the agent has not run it to its end.
static int ask(const char *path, char **args)
{
	struct sockaddr_un to = { .sun_family = AF_UNIX };
	struct timeval silence = { .tv_sec = SILENCE };
	size_t of_args = pack(NULL, args), size = sizeof(uint32_t) + of_args + 1 + pack(NULL, environ), sent;
	char *buf = calloc(1, size), said[512];
	uint32_t length = size - sizeof length;
	int s = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0), mark = 0;
	ssize_t n;

	if (!buf || s < 0 || strlen(path) >= sizeof to.sun_path)
		return -1;
	strcpy(to.sun_path, path);
	memcpy(buf, &length, sizeof length);
	pack(buf + sizeof length, args); // an empty string parts them from the environment
	pack(buf + sizeof length + of_args + 1, environ);
	setsockopt(s, SOL_SOCKET, SO_RCVTIMEO, &silence, sizeof silence);
	setsockopt(s, SOL_SOCKET, SO_SNDTIMEO, &silence, sizeof silence);
	if (connect(s, (struct sockaddr *)&to, sizeof to))
		return -1;
	for (sent = 0; sent < size; sent += n)
		if ((n = send(s, buf + sent, size - sent, MSG_NOSIGNAL)) <= 0)
			return -1;
	while ((n = recv(s, said, sizeof said, 0)) > 0)
		for (char *c = said; c < said + n; c++) {
			if (mark && *c >= '0' && *c <= '9')
				return *c - '0';
			if (!mark && *c)
				fputc(*c, stderr);
			mark = !mark && !*c;
		}
	close(s); // it is not to go on beside muster
	return -1;
}

int main(int argc, char **argv)
{
	int code;

	setvbuf(stderr, NULL, _IOLBF, BUFSIZ);
	if (argc < 3) {
		fprintf(stderr, "usage: ask SOCKET MUSTER [--config FILE] hook slurm NAME\n");
		return 0; // any other would take the node out of service
	}
	if ((code = ask(argv[1], argv + 2)) >= 0)
		return code;
	fflush(stderr);
	execv(argv[2], argv + 2);
	perror(argv[2]);
	return 0;
}
