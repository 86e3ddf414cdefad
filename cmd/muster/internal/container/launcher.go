package container

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/entry"
)

var (
	// rankVariables are set only in the tasks of a launcher.
	rankVariables = []string{
		"PMI_RANK", "PMI_FD", "PMI_ID", "PMIX_RANK", "OMPI_COMM_WORLD_RANK", "MV2_COMM_WORLD_RANK", "PALS_RANKID",
		"FLUX_TASK_RANK", "TORCHELASTIC_RUN_ID",
	}
	// forwarded are the variables of launchers and the settings of communication libraries.
	forwarded = []string{
		"PMI_*", "PMI2_*", "PMIX_*", "OMPI_*", "ORTE_*", "PRTE_*", "HYDRA_*", "HYDI_*", "MPI_LOCAL*", "MPIR_CVAR_*",
		"MPICH_*", "MPIRUN_*", "I_MPI_*", "MV2_*", "PALS_*", "SLINGSHOT_*", "SLURM_*", "SLURMD_NODENAME", "FLUX_*",
		"UCX_*", "FI_*", "PSM2_*", "PSM3_*", "NCCL_*", "GLOO_*", "OMP_*", "TORCHELASTIC_*", "RANK", "WORLD_SIZE",
		"LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT",
	}
	// installation are those of them that describe the host's software, and would mislead the image's.
	installation = []string{
		"*_ROOT", "*_HOME", "*_PREFIX", "NCCL_VERSION", "MPICH_DIR", "OMPI_DIR", "UCX_DIR", "UCX_MODULE_DIR",
		"FI_PROVIDER_PATH", "*_component_path", "*_CC", "*_CXX", "*_FC",
	}
	// dirVariables name the directories in which launchers keep sockets and shared memory files.
	dirVariables = []string{
		"PMIX_SERVER_TMPDIR", "PMIX_DSTORE_*_BASE_PATH", "OMPI_MCA_orte_top_session_dir", "FLUX_JOB_TMPDIR",
		"PALS_SPOOL_DIR",
	}
)

// firstSpecialStep is the lowest step ID that Slurm reserves for batch scripts and interactive shells.
const firstSpecialStep = 0xfffffff0

// An environment is a list of NAME=VALUE.
type environment []string

func (e environment) get(name string) string { return runtime.Getenv(e, name) }

func (e environment) matching(patterns ...string) environment {
	found, _ := entry.ExpandEnv(patterns, e) // the patterns are constants
	return found
}

// isTask reports whether a parallel launcher started the process or one of its ancestors.
func (e environment) isTask() bool {
	step, err := strconv.ParseUint(cmp.Or(e.get("SLURM_STEP_ID"), e.get("SLURM_STEPID")), 10, 32)
	return err == nil && step < firstSpecialStep || len(e.matching(rankVariables...)) > 0
}

// isOnlyTask reports whether there are certainly no other ranks, as in a shell from srun --pty.
func (e environment) isOnlyTask() bool {
	sizes := e.matching("PMI_SIZE", "FLUX_JOB_SIZE", "SLURM_STEP_NUM_TASKS", "SLURM_HET_SIZE", "WORLD_SIZE")
	sizeUnknown := e.matching("PMI_ID", "PMIX_RANK", "*_COMM_WORLD_RANK", "PALS_RANKID")
	return len(sizes) > 0 && len(sizeUnknown) == 0 &&
		!slices.ContainsFunc(sizes, func(kv string) bool { return !strings.HasSuffix(kv, "=1") })
}

func (e environment) launcherVariables(withGPUs bool) []string {
	omitted := e.matching(installation...)
	env := slices.DeleteFunc(e.matching(forwarded...), func(kv string) bool { return slices.Contains(omitted, kv) })
	if withGPUs {
		env = append(env, e.matching(entry.GPUVariables...)...)
	}
	return env
}

func (e environment) launcherDirs() (dirs []string) {
	for _, kv := range e.matching(dirVariables...) {
		if _, dir, _ := strings.Cut(kv, "="); filepath.IsAbs(dir) && filepath.Clean(dir) != "/" {
			dirs = append(dirs, filepath.Clean(dir))
		}
	}
	if step := e.get("SLURM_STEP_ID"); step != "" && e.get("PMIX_RANK") != "" { // Slurm has no variable for this one
		pattern := "spmix_appdir*_" + e.get("SLURM_JOB_ID") + "." + step
		found, _ := filepath.Glob(filepath.Join(cmp.Or(e.get("SLURM_PMIX_TMPDIR"), "/tmp"), pattern))
		dirs = append(dirs, found...)
	}
	return dirs
}

// launcherPID returns the closest ancestor that is not a task, looking past wrapper scripts.
func launcherPID() int {
	for pid := os.Getppid(); ; {
		environ, _ := os.ReadFile(fmt.Sprintf("/proc/%d/environ", pid)) // unreadable for root's slurmstepd
		status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
		_, rest, _ := strings.Cut(string(status), "\nPPid:")
		var parent int
		_, _ = fmt.Sscan(rest, &parent)
		if parent == 0 || !environment(strings.Split(string(environ), "\x00")).isTask() {
			return pid
		}
		pid = parent
	}
}

// launchID is equal for the ranks of one launch on this node. Jobs and steps never share an image server, because the
// scheduler kills it with the one that started it.
func (e environment) launchID(launcher int) string {
	pidNS, _ := os.Readlink("/proc/self/ns/pid")
	return fmt.Sprintln(pidNS, launcher, os.Getegid(), e.matching("SLURM_JOB_ID", "SLURM_STEP_ID", "FLUX_JOB_ID"))
}
