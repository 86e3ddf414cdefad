package runtime

import (
	"fmt"
	"os"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// filterGrace is how long a filter may outlive the command. A shell does not wait for one such as ">(tee log)".
const filterGrace = 10 * time.Second

// awaitFilters lets the processes that the command has left finish the input that it has written for them.
func awaitFilters() {
	remain := reapChildren()
	if !remain {
		return
	}
	time.Sleep(settleDelay) // one that has just been forked has yet to connect its input
	isFilter := func(pid int, s processStat) bool { return s.parent == os.Getpid() && hasFinishedInput(pid) }
	for deadline := time.Now().Add(filterGrace); time.Now().Before(deadline); time.Sleep(settleDelay) {
		if findProcess(isFilter) == 0 {
			return
		}
	}
	warnOfKill(filterGrace)
}

// hasFinishedInput reports whether a process's standard input is a pipe from within the container that has no writer left.
func hasFinishedInput(pid int) bool {
	input := fmt.Sprintf("/proc/%d/fd/0", pid)
	name, _ := os.Readlink(input)
	if !strings.HasPrefix(name, "pipe:") || isSameFile(input, "/proc/self/fd/0") {
		return false
	}
	fd, err := unix.Open(input, unix.O_RDONLY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return false
	}
	defer unix.Close(fd)
	state := []unix.PollFd{{Fd: int32(fd)}}
	_, _ = unix.Poll(state, 0)
	return state[0].Revents&unix.POLLHUP != 0
}
