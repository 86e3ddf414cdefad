package runtime

import (
	"fmt"
	"math"
	"os"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// Programs name files after their process ID, in directories that containers share. Every new PID namespace counts from 1,
// so the stage moves its counter to a range that no other container on the node has.

// A hostPID is the process ID of the front, and the limit on IDs in its namespace.
type hostPID struct{ PID, Max int }

// pidMax returns the limit on process IDs in the caller's namespace.
func pidMax() int {
	text, _ := os.ReadFile("/proc/sys/kernel/pid_max")
	limit, err := strconv.Atoi(strings.TrimSpace(string(text)))
	if err != nil {
		return 1 << 15 // the kernel's default
	}
	return limit
}

// A pidSpace is the IDs from which containers take their ranges.
type pidSpace struct {
	first, size int
	block       int // the unit of reservation, and the least number of IDs that a container has to itself
}

const (
	reservedPIDs = 300 // the kernel's counter wraps around to this ID
	pidBlocks    = 1024
)

// newPIDSpace avoids the host's IDs if the container's limit is much higher, which it can be since Linux 6.14.
func newPIDSpace(hostMax, containerMax int) pidSpace {
	first := reservedPIDs
	if containerMax >= 2*hostMax {
		first = hostMax
	}
	block := max(containerMax/pidBlocks, 1)
	return pidSpace{first: first, size: max(containerMax-first-block, 1), block: block}
}

// start maps a PID of the host to the start of a range. Multiplying by the golden ratio puts close PIDs far apart. The mapping
// is a permutation, so runs that follow each other repeat an ID about as rarely as the host does.
func (s pidSpace) start(pid int) int {
	stride := int(float64(s.size) / math.Phi)
	for gcd(stride, s.size) != 1 {
		stride++
	}
	return s.first + int(int64(pid)*int64(stride)%int64(s.size))
}

func gcd(a, b int) int {
	for b != 0 {
		a, b = b, a%b
	}
	return a
}

// choose returns the start of the first range whose blocks it can reserve. If all are taken, the range may overlap others.
func (s pidSpace) choose(pid int, reserve func(blocks ...int) bool) int {
	for attempt := range 2 * pidBlocks {
		start := s.start(pid + attempt)
		reserved := reserve(start/s.block, start/s.block+1)
		if reserved {
			return start
		}
	}
	return s.start(pid)
}

// reservePIDBlocks reserves all of the blocks or none, until this process exits. A reservation is the name of an abstract socket
// that accepts no connections. All users share these names, as they share /tmp.
func reservePIDBlocks(blocks ...int) bool {
	var sockets []int
	for _, block := range blocks {
		fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
		if err == nil {
			sockets = append(sockets, fd)
			err = unix.Bind(fd, &unix.SockaddrUnix{Name: fmt.Sprintf("@muster/1/pids/%d", block)})
		}
		if err != nil {
			for _, fd := range sockets {
				_ = unix.Close(fd)
			}
			return false
		}
	}
	return true
}

// usePIDRange gives the next processes of the caller's PID namespace a range of their own, or warns that it cannot.
func usePIDRange(host hostPID) {
	start := newPIDSpace(host.Max, pidMax()).choose(host.PID, reservePIDBlocks)
	err := os.WriteFile("/proc/sys/kernel/ns_last_pid", []byte(strconv.Itoa(start-1)), 0)
	if err != nil {
		fmt.Fprintf(os.Stderr, "muster: containers on this node get the same process IDs, so do not name shared files after them: %v\n", err)
	}
}
