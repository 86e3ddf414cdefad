package runtime

import (
	"errors"
	"fmt"

	"golang.org/x/sys/unix"
)

// The kernel returns ENOSPC when a limit on namespaces or mounts is reached. These errors replace ENOSPC, which would suggest a full
// disk.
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

// mountFS calls mount(2), and reports ENOSPC as the kernel's limit on mounts.
func mountFS(source, target, fsType string, flags uintptr, data string) error {
	err := unix.Mount(source, target, fsType, flags, data)
	// Return an overlay's error unchanged. An overlay writes to its work directory, so ENOSPC may really mean a full disk.
	if fsType == "overlay" {
		return err
	}
	return asLimit(err, errMountLimit)
}
