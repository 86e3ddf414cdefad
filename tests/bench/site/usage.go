package main

import (
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"time"

	benchlab "github.com/muster-hpc/muster/tests/bench/lab"
	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// A usage is CPU time by consumer, user and system together.
type usage struct {
	program, agents, mounts time.Duration
	registry                time.Duration // this process
	busy, idle              time.Duration // of the whole machine
}

// A cost is what a start took.
type cost struct {
	usage
	elapsed time.Duration
}

// usage reads the counters. Its mounts are all processes of some nodes but their agents.
func (s *site) usage(nodes []*lab.Host) usage {
	u := usage{agents: agentCPU(s.Hosts), registry: ownCPU()}
	for _, h := range nodes {
		u.mounts += h.Others()
	}
	u.busy, u.idle = benchlab.MachineCPU()
	return u
}

func (u usage) since(o usage) usage {
	return usage{u.program - o.program, u.agents - o.agents, u.mounts - o.mounts, u.registry - o.registry, u.busy - o.busy, u.idle - o.idle}
}

// breakdown reports where a start's CPU time went, and the overhead that would remain if all cores were always busy.
// "Other" is kernel threads, such as writeback, and whatever else runs on the machine.
func (s *site) breakdown(name string, c, plain cost) {
	sum := c.program + c.agents + c.mounts + c.registry
	s.add(name+": CPU of the program", c.program.Seconds(), "s", 0)
	s.add(name+": CPU of the agents", c.agents.Seconds(), "s", 0)
	s.add(name+": CPU of the mounts", c.mounts.Seconds(), "s", 0)
	s.add(name+": CPU of the registry", c.registry.Seconds(), "s", 0)
	s.add(name+": CPU, other", (c.busy - sum).Seconds(), "s", 0)
	s.add(name+": CPU, idle", c.idle.Seconds(), "s", 0)
	s.add(name+": overhead, CPU bound", s.inT((sum-plain.program)/time.Duration(runtime.NumCPU())), "T", 0)
}

// treeCPU is the CPU time of a process and its descendants, including those that have ended.
func treeCPU(pid int) (total time.Duration) {
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:])); len(fields) >= 15 {
		for _, field := range fields[11:15] { // utime, stime, cutime, cstime
			n, _ := strconv.Atoi(field)
			total += time.Duration(n) * benchlab.Tick
		}
	}
	for _, child := range childrenOf(pid) {
		total += treeCPU(child)
	}
	return total
}

// treeMemory adds up the peak resident bytes of a process and its descendants, as far as they run this binary.
func treeMemory(pid int, binary string) (total int64) {
	want, _ := os.Stat(binary)
	running, _ := os.Stat(fmt.Sprintf("/proc/%d/exe", pid))
	if os.SameFile(want, running) {
		status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
		_, peak, _ := strings.Cut(string(status), "VmHWM:")
		var kib int64
		_, _ = fmt.Sscan(peak, &kib)
		total = kib << 10
	}
	for _, child := range childrenOf(pid) {
		total += treeMemory(child, binary)
	}
	return total
}

func childrenOf(pid int) (pids []int) {
	lists, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", pid))
	for _, list := range lists {
		children, _ := os.ReadFile(list)
		for child := range strings.FieldsSeq(string(children)) {
			n, _ := strconv.Atoi(child)
			pids = append(pids, n)
		}
	}
	return pids
}
