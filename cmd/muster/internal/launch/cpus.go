package launch

import (
	"math/big"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// CPUsOfStep returns the CPUs that the job step may use on this node, given the CPU affinity of its launcher and of one task.
//
// Usually the result is the launcher's affinity. But without a cpuset, Slurm binds only the tasks, so the launcher's affinity includes
// other jobs' CPUs. The result is then limited to the CPUs that the step's tasks are bound to.
func (e Environment) CPUsOfStep(launcher, task unix.CPUSet) unix.CPUSet {
	allocated, _ := strconv.Atoi(e.Get("SLURM_CPUS_ON_NODE"))
	if e.Get("SLURM_CPU_BIND_TYPE") != "mask_cpu:" || allocated >= launcher.Count() {
		return launcher
	}
	cpus := task
	for text := range strings.SplitSeq(e.Get("SLURM_CPU_BIND_LIST"), ",") {
		mask, ok := new(big.Int).SetString(strings.TrimPrefix(text, "0x"), 16)
		if !ok {
			continue
		}
		for cpu := range mask.BitLen() {
			if mask.Bit(cpu) == 1 && launcher.IsSet(cpu) {
				cpus.Set(cpu)
			}
		}
	}
	return cpus
}
