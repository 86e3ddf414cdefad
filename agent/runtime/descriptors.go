package runtime

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/openfiles"
)

// firstExtra is the descriptor of exec.Cmd.ExtraFiles[0].
const firstExtra = 3

// descriptors are the open files of a child process, in the form of exec.Cmd.ExtraFiles: nil entries are closed.
type descriptors []*os.File

// inherited returns the descriptors that this process was started with, such as an MPI launcher's socket. Go opens its
// own close-on-exec. From the first call on, only children that are given these descriptors inherit them.
var inherited = sync.OnceValue(func() (d descriptors) {
	entries, _ := os.ReadDir("/proc/self/fd") // without /proc, no stage starts either
	for _, e := range entries {
		fd, _ := strconv.Atoi(e.Name())
		flags, err := unix.FcntlInt(uintptr(fd), unix.F_GETFD, 0)
		if fd < firstExtra || err != nil || flags&unix.FD_CLOEXEC != 0 {
			continue
		}
		unix.CloseOnExec(fd)
		for len(d) <= fd-firstExtra {
			d = append(d, nil)
		}
		d[fd-firstExtra] = os.NewFile(uintptr(fd), "inherited")
	}
	return d
})

// add gives f a free descriptor and returns its number. Copies of d are not affected.
func (d *descriptors) add(f *os.File) int {
	*d = append(slices.Clip(*d), f)
	return firstExtra + len(*d) - 1
}

// releaseCallerFiles is for a process that outlives the front. The reader of a pipe, for one, must not wait for it.
func releaseCallerFiles() {
	closeFiles(inherited())
	null, err := os.OpenFile(os.DevNull, os.O_RDWR, 0)
	if err != nil {
		return
	}
	defer null.Close()
	for fd := range firstExtra {
		_ = unix.Dup3(int(null.Fd()), fd, 0)
	}
}

// blameFileLimit explains why a child could not be started. Passing descriptors to it takes free numbers above the highest
// inherited one, and dup3(2) reports a number beyond the limit as EBADF.
func blameFileLimit(err error) error {
	if !errors.Is(err, unix.EBADF) || len(inherited()) == 0 {
		return err
	}
	return fmt.Errorf("the limit of %d open files (ulimit -Hn) is too low to pass on descriptor %d: %w",
		openfiles.Limit(), firstExtra+len(inherited())-1, err)
}

// parentWire opens the connection whose descriptor is the last argument of this process.
func parentWire() (*wire, error) {
	fd, err := strconv.Atoi(os.Args[len(os.Args)-1])
	if err != nil {
		return nil, err
	}
	return newWire(os.NewFile(uintptr(fd), "parent"))
}

func closeFiles(files []*os.File) {
	for _, f := range files {
		_ = f.Close() // also accepts nil
	}
}
