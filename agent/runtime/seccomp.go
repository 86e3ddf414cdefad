package runtime

import (
	"errors"
	"os"
	"runtime"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	bpfLoad        = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS
	bpfJumpIfEqual = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K

	// Offsets in struct seccomp_data. All supported architectures are little-endian.
	callOffset, archOffset, secondArgOffset = 0, 4, 24
)

var (
	allowCall  = unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW}
	nativeArch = map[string]uint32{
		"amd64": unix.AUDIT_ARCH_X86_64, "arm64": unix.AUDIT_ARCH_AARCH64, "ppc64le": unix.AUDIT_ARCH_PPC64LE,
	}[runtime.GOARCH]
)

// skipCall makes a system call return errno without effect.
func skipCall(errno unix.Errno) unix.SockFilter {
	return unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(errno)}
}

// fakeRootCalls makes changes of owner, user and group succeed without effect. A remapped root is its container's only user, and
// package managers and tar make such calls routinely. Job steps get the same seccomp filter from jobhooks/enter/fakeroot.h.
func fakeRootCalls() error {
	calls := []uint32{
		unix.SYS_FCHOWN, unix.SYS_FCHOWNAT, unix.SYS_SETGROUPS,
		unix.SYS_SETUID, unix.SYS_SETREUID, unix.SYS_SETRESUID, unix.SYS_SETGID, unix.SYS_SETREGID, unix.SYS_SETRESGID,
	}
	switch runtime.GOARCH { // the numbers are those of chown and lchown, which arm64 lacks
	case "amd64":
		calls = append(calls, 92, 94)
	case "ppc64le":
		calls = append(calls, 181, 16)
	}
	code := []unix.SockFilter{
		{Code: bpfLoad, K: archOffset}, {Code: bpfJumpIfEqual, K: nativeArch, Jt: 1}, allowCall, {Code: bpfLoad, K: callOffset},
	}
	for _, call := range calls {
		code = append(code, unix.SockFilter{Code: bpfJumpIfEqual, K: call, Jf: 1}, skipCall(0))
	}
	return installFilter(append(code, allowCall))
}

// denyTerminalInjection makes the ioctls that simulate terminal input fail. A service that starts as root and changes its user
// could otherwise type commands into root's shell.
func denyTerminalInjection() error {
	const ioctl32, ioctlX32 = 54, 0x40000000 + 514 // the call's number for 32-bit programs
	err := installFilter([]unix.SockFilter{
		{Code: bpfLoad, K: archOffset},
		{Code: bpfJumpIfEqual, K: nativeArch, Jt: 2},

		{Code: bpfLoad, K: callOffset}, // of another architecture
		{Code: bpfJumpIfEqual, K: ioctl32, Jt: 3, Jf: 6},

		{Code: bpfLoad, K: callOffset}, // of the native one
		{Code: bpfJumpIfEqual, K: unix.SYS_IOCTL, Jt: 1},
		{Code: bpfJumpIfEqual, K: ioctlX32, Jf: 3},

		{Code: bpfLoad, K: secondArgOffset}, // of an ioctl
		{Code: bpfJumpIfEqual, K: unix.TIOCSTI, Jt: 2},
		{Code: bpfJumpIfEqual, K: unix.TIOCLINUX, Jt: 1},
		allowCall,
		skipCall(unix.EPERM),
	})
	if errors.Is(err, unix.ENOSYS) { // an emulator, or a kernel without seccomp
		return nil
	}
	return err
}

// installFilter applies a seccomp filter to this thread and the programs that it executes.
func installFilter(code []unix.SockFilter) error {
	program := unix.SockFprog{Len: uint16(len(code)), Filter: &code[0]}
	// Without SPEC_ALLOW, kernels before 5.16 slow a filtered process down with speculation mitigations.
	_, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, unix.SECCOMP_FILTER_FLAG_SPEC_ALLOW,
		uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return os.NewSyscallError("seccomp", errno)
	}
	return nil
}
