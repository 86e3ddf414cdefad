package jobswarm

import (
	"crypto/sha256"
	"encoding/binary"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

// A portRange includes both ends.
type portRange struct{ first, last int }

func (r portRange) overlaps(o portRange) bool { return r.first <= o.last && o.first <= r.last }

// Both ranges lie outside the kernel's default range for outgoing connections.
var (
	usualPorts = portRange{20000, 31999}
	otherPorts = portRange{64000, 65535}
)

// defaultPorts are those of torchrun and torch.distributed, which no variable needs to name.
const defaultPorts = "29400,29500"

// A portSet has the ports that a task's program and its scheduler do not need.
type portSet struct {
	portRange
	reserved []portRange
}

func usablePorts(env launch.Environment) *portSet {
	named := func(variables launch.Environment) (list []portRange) {
		for _, variable := range variables {
			_, value, _ := strings.Cut(variable, "=")
			list = append(list, parsePorts(value)...)
		}
		return list
	}
	kernel, _ := os.ReadFile("/proc/sys/net/ipv4/ip_local_reserved_ports")
	s := &portSet{usualPorts, append(named(env.Matching("*PORT", "*PORTS")), parsePorts(defaultPorts+","+string(kernel))...)}
	// The step's ports come from a pool, whose other ports go to other steps on this node.
	if slices.ContainsFunc(named(env.StepPorts()), usualPorts.overlaps) {
		s.portRange = otherPorts
	}
	return s
}

// parsePorts reads a list such as "1,5-7", and skips what is not a port.
func parsePorts(text string) (list []portRange) {
	for item := range strings.SplitSeq(text, ",") {
		from, to, _ := strings.Cut(strings.TrimSpace(item), "-")
		first, _ := strconv.Atoi(from)
		last, _ := strconv.Atoi(to)
		if first > 0 {
			list = append(list, portRange{first, max(first, last)})
		}
	}
	return list
}

// take removes the port that key hashes to, or the next usable one. It returns 0 if none is left.
func (s *portSet) take(key string) uint16 {
	sum, size := sha256.Sum256([]byte(key)), s.last-s.first+1
	start := int(binary.BigEndian.Uint32(sum[:]) % uint32(size))
	for i := range size {
		port := s.first + (start+i)%size
		if r := (portRange{port, port}); !slices.ContainsFunc(s.reserved, r.overlaps) {
			s.reserved = append(s.reserved, r)
			return uint16(port)
		}
	}
	return 0
}
