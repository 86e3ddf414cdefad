package launch

import (
	"cmp"
	"fmt"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
)

// rankVariables are set only in the tasks of a launcher.
var rankVariables = []string{
	"PMI_RANK", "PMI_FD", "PMI_ID", "PMIX_RANK", "OMPI_COMM_WORLD_RANK", "MV2_COMM_WORLD_RANK", "PALS_RANKID",
	"FLUX_TASK_RANK", "TORCHELASTIC_RUN_ID",
}

// firstSpecialStep is the lowest step ID that Slurm reserves for batch scripts and interactive shells.
const firstSpecialStep = 0xfffffff0

// An Environment is a list of NAME=VALUE.
type Environment []string

// Get returns the value of a variable.
func (e Environment) Get(name string) string { return runtime.Getenv(e, name) }

// Matching returns the variables whose names match each of some glob patterns in turn.
func (e Environment) Matching(patterns ...string) (found Environment) {
	for _, pattern := range patterns {
		for _, kv := range e {
			name, _, _ := strings.Cut(kv, "=")
			if ok, _ := path.Match(pattern, name); ok { // the patterns are constants
				found = append(found, kv)
			}
		}
	}
	return found
}

// IsTask reports whether a parallel launcher started the process or one of its ancestors.
func (e Environment) IsTask() bool {
	step, err := strconv.ParseUint(cmp.Or(e.Get("SLURM_STEP_ID"), e.Get("SLURM_STEPID")), 10, 32)
	return err == nil && step < firstSpecialStep || len(e.Matching(rankVariables...)) > 0
}

// IsOnlyTask reports whether there are certainly no other ranks, as in a shell from srun --pty.
func (e Environment) IsOnlyTask() bool {
	sizes := e.Matching("PMI_SIZE", "FLUX_JOB_SIZE", "SLURM_STEP_NUM_TASKS", "SLURM_HET_SIZE", "WORLD_SIZE")
	sizeUnknown := e.Matching("PMI_ID", "PMIX_RANK", "*_COMM_WORLD_RANK", "PALS_RANKID")
	return len(sizes) > 0 && len(sizeUnknown) == 0 &&
		!slices.ContainsFunc(sizes, func(kv string) bool { return !strings.HasSuffix(kv, "=1") })
}

var knownLauncher int

// SetLauncherPID fixes the result of LauncherPID, for a process that has entered a user namespace: from there it cannot
// read the environment of its ancestors.
func SetLauncherPID(pid int) { knownLauncher = pid }

// LauncherPID returns the closest ancestor that is not a task, looking past wrapper scripts.
func LauncherPID() int {
	if knownLauncher != 0 {
		return knownLauncher
	}
	for pid := os.Getppid(); ; {
		parent := parentOf(pid)
		if parent == 0 || !environmentOf(pid).IsTask() {
			return pid
		}
		pid = parent
	}
}

// TaskOf returns a name that is equal for the processes of one task: the launcher's child from which they descend, and
// their rank. That child may be another launcher, such as mpirun's daemon in a Slurm step.
func TaskOf(pid, launcher int) string {
	rank := environmentOf(pid).Matching("*_RANK", "PMI_ID", "PALS_RANKID")
	for parent := parentOf(pid); parent > 1 && parent != launcher; parent = parentOf(pid) {
		pid = parent
	}
	return fmt.Sprint(pid, rank)
}

// environmentOf returns a process's initial environment. It is empty if unreadable, as that of root's slurmstepd is.
func environmentOf(pid int) Environment {
	environ, _ := os.ReadFile(fmt.Sprintf("/proc/%d/environ", pid))
	return strings.Split(string(environ), "\x00")
}

// parentOf returns 0 if that is unknown.
func parentOf(pid int) (parent int) {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, rest, _ := strings.Cut(string(status), "\nPPid:")
	_, _ = fmt.Sscan(rest, &parent)
	return parent
}

// Instance is equal for the ranks of one launch on this node. Jobs and steps never share an image server, because the
// scheduler kills it with the one that started it.
func (e Environment) Instance(launcher int) string {
	pidNS, _ := os.Readlink("/proc/self/ns/pid")
	return fmt.Sprintln(pidNS, launcher, os.Getegid(), e.Matching("SLURM_JOB_ID", "SLURM_STEP_ID", "FLUX_JOB_ID"))
}

const serverPrefix = "muster-image-server-"

// ServerName returns the os.Args[0] of an image server, which belongs to a launch although its launcher is not its parent.
func ServerName(launcher int) string { return serverPrefix + strconv.Itoa(launcher) }

// ServerOf is the inverse of ServerName.
func ServerOf(arg0 string) (launcher int, ok bool) {
	pid, ok := strings.CutPrefix(arg0, serverPrefix)
	launcher, err := strconv.Atoi(pid)
	return launcher, ok && err == nil
}
