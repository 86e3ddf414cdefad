package launch

import (
	"cmp"
	"path/filepath"
	"slices"
	"strings"
)

var (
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

// Forwarded returns the variables that a rank needs in a container.
func (e Environment) Forwarded() Environment {
	omitted := e.Matching(installation...)
	return slices.DeleteFunc(e.Matching(forwarded...), func(kv string) bool { return slices.Contains(omitted, kv) })
}

// Dirs returns the launcher's directories that a rank needs in a container.
func (e Environment) Dirs() (dirs []string) {
	for _, kv := range e.Matching(dirVariables...) {
		if _, dir, _ := strings.Cut(kv, "="); filepath.IsAbs(dir) && filepath.Clean(dir) != "/" {
			dirs = append(dirs, filepath.Clean(dir))
		}
	}
	if step := e.Get("SLURM_STEP_ID"); step != "" && e.Get("PMIX_RANK") != "" { // Slurm has no variable for this one
		pattern := "spmix_appdir*_" + e.Get("SLURM_JOB_ID") + "." + step
		found, _ := filepath.Glob(filepath.Join(cmp.Or(e.Get("SLURM_PMIX_TMPDIR"), "/tmp"), pattern))
		dirs = append(dirs, found...)
	}
	return dirs
}

// StepPorts returns the variables that list the ports which the launcher has reserved for this step.
func (e Environment) StepPorts() Environment {
	return e.Matching("SLURM_STEP_RESV_PORTS", "PMI_CONTROL_PORT")
}
