package launch

import (
	"math/big"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// CPUsOfStep returns the CPUs that the job step may use on this node. Its arguments are the CPU affinities of the launcher and of one task.
//
// Usually the result is the launcher's affinity. But if Slurm does not use cpusets, it pins only the tasks, and the launcher may also run
// on other jobs' CPUs. In that case, the result includes only the CPUs that the step's tasks are pinned to.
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
