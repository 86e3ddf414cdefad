package runtime

import (
	"errors"
	"fmt"

	"golang.org/x/sys/unix"
)

// The kernel reports its limits on namespaces and mounts as ENOSPC. These errors replace that, so that nobody looks for a full disk.
var (
	errNamespaceLimit = fmt.Errorf("%w: creating namespaces: they are disabled or used up; ask an administrator to raise the sysctl "+
		"user.max_user_namespaces, user.max_mnt_namespaces or user.max_pid_namespaces", ErrUnsupported)
	errMountLimit = fmt.Errorf("%w: too many mounts; ask an administrator to raise the sysctl fs.mount-max", ErrUnsupported)
)

// asLimit returns limit if err is ENOSPC, and otherwise err.
func asLimit(err, limit error) error {
	if errors.Is(err, unix.ENOSPC) {
		return limit
	}
	return err
}

// mountFS is mount(2).
func mountFS(source, target, fsType string, flags uintptr, data string) error {
	err := unix.Mount(source, target, fsType, flags, data)
	if fsType == "overlay" { // it writes to its work directory, whose disk may be full
		return err
	}
	return asLimit(err, errMountLimit)
}
