// File descriptor handling for the plug-ins.

#pragma once

#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

// These numbers are the same on every architecture; older C libraries do not define them.
#define OPEN_TREE 428     // Linux 5.2
#define MOVE_MOUNT 429    // 5.2
#define CLOSE_RANGE 436   // 5.9
#define MOUNT_SETATTR 442 // 5.12

#define FDS_MAX 3 // in one message

union fds_control {
	struct cmsghdr header;
	char space[CMSG_SPACE(FDS_MAX * sizeof(int))];
};

// fds_close_extra closes everything but standard input, output and error.
static inline void fds_close_extra(void)
{
	if (syscall(CLOSE_RANGE, 3, ~0U, 0))
		for (int fd = 3; fd < 1024; fd++)
			close(fd);
}

// fds_send_with sends one byte and n descriptors over a Unix socket. It returns 0 on success.
static inline int fds_send_with(int sock, char c, const int *fds, int n)
{
	union fds_control control = { .space = { 0 } };
	struct iovec byte = { .iov_base = &c, .iov_len = 1 };
	struct msghdr m = { .msg_iov = &byte, .msg_iovlen = 1, .msg_control = &control };

	m.msg_controllen = CMSG_SPACE(n * sizeof(int));
	control.header.cmsg_level = SOL_SOCKET;
	control.header.cmsg_type = SCM_RIGHTS;
	control.header.cmsg_len = CMSG_LEN(n * sizeof(int));
	memcpy(CMSG_DATA(&control.header), fds, n * sizeof(int));
	return sendmsg(sock, &m, MSG_NOSIGNAL) != 1;
}

static inline int fds_send(int sock, const int *fds, int n)
{
	return fds_send_with(sock, 0, fds, n);
}

// fds_peek duplicates the descriptors of a queued message, which stays queued. It returns 0 on success.
static inline int fds_peek(int sock, int fds[FDS_MAX])
{
	union fds_control control;
	char c;
	struct iovec byte = { .iov_base = &c, .iov_len = 1 };
	struct msghdr m = { .msg_iov = &byte, .msg_iovlen = 1, .msg_control = &control };

	m.msg_controllen = CMSG_LEN(FDS_MAX * sizeof(int));
	if (recvmsg(sock, &m, MSG_PEEK | MSG_DONTWAIT | MSG_CMSG_CLOEXEC) != 1 || !CMSG_FIRSTHDR(&m))
		return -1;
	memcpy(fds, CMSG_DATA(&control.header), control.header.cmsg_len - CMSG_LEN(0));
	return 0;
}
