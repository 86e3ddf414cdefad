package runtime

import (
	"errors"
	"os"
	"slices"

	"golang.org/x/sys/unix"
)

// rootCapabilities are Docker's default ones without CAP_MKNOD, because no device cgroup guards the devices.
var rootCapabilities = []int{
	unix.CAP_CHOWN, unix.CAP_DAC_OVERRIDE, unix.CAP_FOWNER, unix.CAP_FSETID, unix.CAP_KILL, unix.CAP_SETGID, unix.CAP_SETUID,
	unix.CAP_SETPCAP, unix.CAP_NET_BIND_SERVICE, unix.CAP_NET_RAW, unix.CAP_SYS_CHROOT, unix.CAP_AUDIT_WRITE, unix.CAP_SETFCAP,
}

// restrictThread gives up what p must not inherit from the calling thread. The stage's other threads keep their privileges.
func (p process) restrictThread() error {
	if p.Unprivileged {
		return p.restrictUser()
	}
	_, _ = unix.KeyctlInt(unix.KEYCTL_JOIN_SESSION_KEYRING, 0, 0, 0, 0) // fails where keyrings are not available
	for c := range unix.CAP_LAST_CAP + 1 {
		if slices.Contains(rootCapabilities, c) {
			continue
		}
		// EINVAL means that the kernel does not have this capability.
		if err := unix.Prctl(unix.PR_CAPBSET_DROP, uintptr(c), 0, 0, 0); err != nil && !errors.Is(err, unix.EINVAL) {
			return os.NewSyscallError("dropping capabilities", err)
		}
	}
	if p.SharesTerminal {
		return denyTerminalInjection()
	}
	return nil
}

// restrictUser leaves no capabilities, and no way to gain any.
func (p process) restrictUser() error {
	var none [2]unix.CapUserData
	if err := unix.Capset(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &none[0]); err != nil {
		return os.NewSyscallError("dropping capabilities", err)
	}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return os.NewSyscallError("no_new_privs", err)
	}
	if p.RemapRoot {
		return fakeRootCalls()
	}
	return nil
}
