package lazyfs

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
)

// CheckFUSE returns an error that wraps ErrNoFUSE if this node has no usable /dev/fuse. A user who may not open the
// device gets nil: fusermount3 or the agent may be able to.
func CheckFUSE() error {
	f, err := os.OpenFile("/dev/fuse", os.O_RDWR, 0)
	if err == nil {
		return f.Close()
	}
	if errors.Is(err, fs.ErrPermission) && os.Geteuid() != 0 {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrNoFUSE, err)
}
