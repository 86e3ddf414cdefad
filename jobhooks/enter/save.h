// Saving a container when its tasks have ended. Schedulers ignore failures of their exit hooks, so the only way to fail
// the step is a task's exit status: each task of such a step gets a parent that reports to muster before it exits.
// The other end is cmd/muster/internal/scheduler/step/save.go.

#pragma once

#include <fcntl.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <sys/prctl.h>
#include <sys/un.h>
#include <sys/wait.h>

#include "fds.h"

static volatile sig_atomic_t save_announced;

// save_announce handles SIGTERM until the container is saved. SIGKILL follows it, after which nothing can be printed.
static inline void save_announce(int sig)
{
	static const char line[] = "muster: cancelled; the container is not saved unless a later line says so\n";

	(void)sig;
	if (save_announced)
		return;
	save_announced = 1;
	if (write(2, line, sizeof line - 1) < 0)
		return; // nobody reads the task's output any more
}

// save_request sends muster the container's root without the mounts on it, dir unless that is NULL, and whether the task has failed. It waits for the
// answer: an error, or "ok", which may be followed by a NUL and a warning.
static inline int save_request(const char *name, const char *dir, int task_failed)
{
	struct sockaddr_un to = { .sun_family = AF_UNIX };
	int length = snprintf(to.sun_path + 1, sizeof to.sun_path - 1, "%.100s", name); // an abstract address
	int sock = socket(AF_UNIX, SOCK_STREAM, 0);
	int fds[] = { syscall(OPEN_TREE, AT_FDCWD, "/", 1), dir ? open(dir, O_PATH | O_DIRECTORY) : 0 }; // OPEN_TREE_CLONE
	char answer[1024] = "";

	if (sock < 0 || fds[0] < 0 || fds[1] < 0 || connect(sock, (struct sockaddr *)&to, offsetof(struct sockaddr_un, sun_path) + 1 + length) ||
	    fds_send_with(sock, task_failed, fds, dir ? 2 : 1) || recv(sock, answer, sizeof answer - 1, MSG_WAITALL) < 0)
		snprintf(answer, sizeof answer, "%m");
	if (!strcmp(answer, "ok")) {
		if (answer[sizeof "ok"])
			dprintf(2, "muster: %s\n", answer + sizeof "ok");
		if (save_announced && !task_failed)
			dprintf(2, "muster: the container is saved\n");
		return 0;
	}
	dprintf(2, "muster: the container was not saved: %s\n", *answer ? answer : "muster was killed");
	return 1;
}

// save_fork is fork, but the child keeps the caller's signal mask. The Flux shell has a fork handler that unblocks all signals.
static inline pid_t save_fork(void)
{
	sigset_t mask;
	pid_t pid;

	sigprocmask(SIG_SETMASK, NULL, &mask);
	pid = fork();
	sigprocmask(SIG_SETMASK, &mask, NULL);
	return pid;
}

// save_guard starts a process that relays SIGKILL and SIGSTOP to a process group, because the caller cannot catch them. It returns
// that process's ID, or -1. Only a parent is told that a process has stopped, so the guard watches a child of its own. That
// sentinel stays in the caller's process group, and exits when the caller dies.
static inline pid_t save_guard(pid_t group)
{
	int alive[2], status;
	pid_t guard, sentinel, callers = getpgrp();
	char none;

	if (pipe(alive) || (guard = save_fork()) < 0)
		return -1;
	setpgid(guard, guard); // both processes do this, so that the guard leaves the group as early as possible
	if (guard > 0)
		return guard;
	close(alive[1]);
	sentinel = save_fork();
	if (sentinel == 0) {
		prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0);
		_exit(read(alive[0], &none, 1) != 0);
	}
	setpgid(sentinel, callers);
	// The caller relays SIGCONT too, but its signal may arrive before the guard's SIGSTOP.
	while (waitpid(sentinel, &status, WUNTRACED | WCONTINUED) > 0 && (WIFSTOPPED(status) || WIFCONTINUED(status)))
		kill(-group, WIFSTOPPED(status) ? SIGSTOP : SIGCONT);
	if (read(alive[0], &none, 1) == 0)
		kill(-group, SIGKILL);
	_exit(0);
}

// save_supervise forks and returns in the child. The parent exits as the child does, or with 1 if saving fails.
static inline void save_supervise(const char *name, const char *dir, int relay)
{
	sigset_t all, before;
	int status = 0, cancelled, failed;
	pid_t child, guard;

	if (dir && access(dir, W_OK)) {
		dprintf(2, "muster: cannot save the container in %s: %m\n", dir);
		_exit(1);
	}
	sigfillset(&all);
	sigprocmask(SIG_SETMASK, &all, &before);
	signal(SIGCHLD, SIG_DFL);
	if ((child = fork()) < 0) {
		dprintf(2, "muster: fork: %m\n");
		_exit(1);
	}
	if (child == 0) {
		sigprocmask(SIG_SETMASK, &before, NULL);
		return;
	}
	fds_close_extra();
	guard = relay ? save_guard(child) : -1;
	while (waitpid(child, &status, WNOHANG) == 0) {
		int sig = sigwaitinfo(&all, NULL);

		if (sig == SIGTERM)
			save_announce(sig);
		if (relay && sig > 0 && sig != SIGCHLD) // Flux makes each task a process group, and signals all of it
			kill(getpgid(child) == child ? -child : child, sig);
	}
	if (guard > 0 && !kill(guard, SIGKILL))
		waitpid(guard, NULL, 0);
	if (WIFSIGNALED(status) && WTERMSIG(status) == SIGTERM)
		save_announce(SIGTERM);
	cancelled = save_announced;
	sigaction(SIGTERM, &(struct sigaction){ .sa_handler = save_announce, .sa_flags = SA_RESTART }, NULL);
	sigdelset(&all, SIGTERM);
	sigprocmask(SIG_SETMASK, &all, NULL);
	failed = save_request(name, dir, status != 0 || cancelled);
	if (WIFSIGNALED(status)) {
		prctl(PR_SET_DUMPABLE, 0, 0, 0, 0); // keep the task's own core file
		signal(WTERMSIG(status), SIG_DFL);
		sigdelset(&all, WTERMSIG(status));
		sigprocmask(SIG_SETMASK, &all, NULL);
		kill(getpid(), WTERMSIG(status));
		_exit(128 + WTERMSIG(status));
	}
	_exit(WEXITSTATUS(status) ? WEXITSTATUS(status) : failed);
}
