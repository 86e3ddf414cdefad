package runtime

import (
	"os"
	"runtime"
	"unsafe"

	"golang.org/x/sys/unix"
)

// fakeRootCalls makes changes of owner, user and group succeed without effect, for this thread and the programs that it
// executes. A remapped root is its container's only user, and package managers and tar make such calls routinely.
// Job steps get the same seccomp filter from jobhooks/enter/fakeroot.h.
func fakeRootCalls() error {
	calls := []uint32{
		unix.SYS_FCHOWN, unix.SYS_FCHOWNAT, unix.SYS_SETGROUPS,
		unix.SYS_SETUID, unix.SYS_SETREUID, unix.SYS_SETRESUID, unix.SYS_SETGID, unix.SYS_SETREGID, unix.SYS_SETRESGID,
	}
	var arch uint32
	switch runtime.GOARCH { // the numbers are those of chown and lchown, which arm64 lacks
	case "amd64":
		arch, calls = unix.AUDIT_ARCH_X86_64, append(calls, 92, 94)
	case "ppc64le":
		arch, calls = unix.AUDIT_ARCH_PPC64LE, append(calls, 181, 16)
	case "arm64":
		arch = unix.AUDIT_ARCH_AARCH64
	}
	const (
		load        = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS
		jumpIfEqual = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K

		callOffset, archOffset = 0, 4 // in struct seccomp_data
	)
	allow := unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW}
	succeed := unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO} // with errno 0
	code := []unix.SockFilter{{Code: load, K: archOffset}, {Code: jumpIfEqual, K: arch, Jt: 1}, allow, {Code: load, K: callOffset}}
	for _, call := range calls {
		code = append(code, unix.SockFilter{Code: jumpIfEqual, K: call, Jf: 1}, succeed)
	}
	code = append(code, allow)
	program := unix.SockFprog{Len: uint16(len(code)), Filter: &code[0]}
	// Without SPEC_ALLOW, kernels before 5.16 slow a filtered process down with speculation mitigations.
	_, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, unix.SECCOMP_FILTER_FLAG_SPEC_ALLOW,
		uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return os.NewSyscallError("seccomp", errno)
	}
	return nil
}
