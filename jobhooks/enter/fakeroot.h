// A container has one user and one group, so changing to another one fails even for its root. Package managers and tar
// do that routinely. This seccomp filter makes such calls succeed without effect.

#pragma once

#include <errno.h>
#include <linux/audit.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <sys/syscall.h>
#include <unistd.h>

#if defined(__x86_64__)
#define FAKEROOT_ARCH AUDIT_ARCH_X86_64
#elif defined(__aarch64__)
#define FAKEROOT_ARCH AUDIT_ARCH_AARCH64
#elif defined(__powerpc64__)
#define FAKEROOT_ARCH AUDIT_ARCH_PPC64LE
#else
#define FAKEROOT_ARCH 0 // matches no call
#endif

#define FAKEROOT_CALL(name) \
	BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_##name, 0, 1), BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO)

// fakeroot_filter installs the filter. It returns 0 on success.
static inline int fakeroot_filter(void)
{
	struct sock_filter code[] = {
		BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, arch)),
		BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, FAKEROOT_ARCH, 1, 0),
		BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
		BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
#ifdef SYS_chown
		FAKEROOT_CALL(chown), FAKEROOT_CALL(lchown),
#endif
		FAKEROOT_CALL(fchown), FAKEROOT_CALL(fchownat), FAKEROOT_CALL(setgroups),
		FAKEROOT_CALL(setuid), FAKEROOT_CALL(setreuid), FAKEROOT_CALL(setresuid),
		FAKEROOT_CALL(setgid), FAKEROOT_CALL(setregid), FAKEROOT_CALL(setresgid),
		BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
	};
	struct sock_fprog program = { .len = sizeof code / sizeof *code, .filter = code };

	// Without SPEC_ALLOW, kernels before 5.16 slow a filtered process down with speculation mitigations.
	return syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_SPEC_ALLOW, &program);
}
