package launch

import (
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

func cpuSet(cpus ...int) (set unix.CPUSet) {
	for _, cpu := range cpus {
		set.Set(cpu)
	}
	return set
}

func TestCPUsOfStep(t *testing.T) {
	node, task := cpuSet(0, 1, 2, 3, 100), cpuSet(1)
	const bound = "SLURM_CPU_BIND_TYPE=mask_cpu: SLURM_CPU_BIND_LIST="
	for env, want := range map[string]unix.CPUSet{
		"":                                  node,
		"SLURM_CPU_BIND_TYPE=none":          node,
		bound + "0x2 SLURM_CPUS_ON_NODE=5":  node,
		bound + "0x02 SLURM_CPUS_ON_NODE=1": task,
		bound + "0x2,0xC,0xF0":              cpuSet(1, 2, 3),
		bound + "0x2,0x1" + strings.Repeat("0", 25): cpuSet(1, 100),
	} {
		if got := Environment(strings.Fields(env)).CPUsOfStep(node, task); got != want {
			t.Errorf("%s: got %x, want %x", env, got, want)
		}
	}
}

func FuzzCPUsOfStep(f *testing.F) {
	f.Add("0x3,-1,,0xZ")
	f.Fuzz(func(t *testing.T, masks string) {
		node, task := cpuSet(0, 1), cpuSet(1)
		got := Environment{"SLURM_CPU_BIND_TYPE=mask_cpu:", "SLURM_CPU_BIND_LIST=" + masks}.CPUsOfStep(node, task)
		if got != node && got != task {
			t.Errorf("%x lacks the task's CPU, or has one that the launcher lacks", got)
		}
	})
}
