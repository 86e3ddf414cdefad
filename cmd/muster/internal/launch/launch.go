// Package launch knows which launcher started this process, with which nodes and ranks: Slurm, Flux, PBS or mpirun.
package launch

import (
	"cmp"
	"context"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/internal/jobenv"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// A Launch is a start of a command, on one node or in parallel on several.
type Launch struct {
	Job   string   // the name that hooks and reports use for the scheduler's job; empty outside one
	Step  string   // empty if the launcher has none
	Nodes []string // empty unless there are several
	Self  string
	// Instance tells the launch from others on this node.
	Instance string
	Waited
}

// Waited is the time that a task has lost before it asked for the image. Reports count it as part of the start.
type Waited struct {
	// Since is when the task began to need the image, if known. Setup is the time since then that the other fields do not cover.
	Since time.Time     `json:",omitzero"`
	Setup time.Duration `json:",omitempty"`

	Lookup    time.Duration // for the registry
	OtherTask time.Duration // for another task's download into Apptainer's cache
	// FailedAgent is the time until the node's agent had failed without an answer.
	FailedAgent time.Duration `json:",omitempty"`
	// OtherNodes is the time until the step's nodes had met to share the download.
	OtherNodes time.Duration `json:",omitempty"`
	// Copy is the time in which a pull copied its SIF from Apptainer's cache.
	Copy time.Duration `json:",omitempty"`
	// Helper is the part of Lookup in which the wrapper's credential helper ran, for credhelper.Inherit.
	Helper time.Duration `json:",omitempty"`
}

// Total returns the sum of the waits.
func (w Waited) Total() time.Duration {
	return w.Setup + w.Lookup + w.OtherTask + w.FailedAgent + w.OtherNodes + w.Copy
}

// Until returns w with the Setup that makes it last until some moment.
func (w Waited) Until(end time.Time) Waited {
	if !w.Since.IsZero() {
		w.Setup = max(0, w.Setup+end.Sub(w.Since)-w.Total())
	}
	return w
}

// BesidesLookup returns the time until some moment that Lookup does not cover.
func (w Waited) BesidesLookup(end time.Time) time.Duration { return w.Until(end).Total() - w.Lookup }

// EndSetup keeps Until from extending Setup, because the time that follows has a record of its own.
func (w *Waited) EndSetup() { w.Since = time.Time{} }

// IsFirstNode reports whether this is the launch's first or only node. That node does the work that is needed once per launch.
func (l Launch) IsFirstNode() bool { return len(l.Nodes) == 0 || l.Nodes[0] == l.Self }

// fluxTimeout bounds the question to the node's Flux broker.
const fluxTimeout = 5 * time.Second

// Current returns the launch that this process is a task of.
func Current() Launch {
	hostname, _ := os.Hostname()
	l := detect(os.Environ(), hostname)
	launcher, isServer := ServerOf(os.Args[0])
	if !isServer {
		launcher = LauncherPID()
	}
	l.Instance = Environment(os.Environ()).Instance(launcher)
	return l
}

// IsParallel reports whether this process is a task of a launch on several nodes. Unlike Current, it runs no program.
func IsParallel() bool {
	env := Environment(os.Environ())
	hostname, _ := os.Hostname()
	return env.isFluxParallel() || len(detect(env, hostname).Nodes) > 0
}

// mpirun reports whether the process is a rank of mpirun, and whether other nodes have ranks too.
func (e Environment) mpirun() (isRank, parallel bool) {
	ranks := cmp.Or(e.Get("OMPI_COMM_WORLD_SIZE"), e.Get("PMI_SIZE"))
	here := cmp.Or(e.Get("OMPI_COMM_WORLD_LOCAL_SIZE"), e.Get("MPI_LOCALNRANKS"))
	isRank = ranks != "" && here != ""
	return isRank, isRank && ranks != here
}

func (e Environment) isFluxParallel() bool {
	mpirun, _ := e.mpirun()
	nodes, _ := strconv.Atoi(e.Get("FLUX_JOB_NNODES"))
	return e.Get("FLUX_JOB_ID") != "" && !mpirun && nodes > 1
}

// IdleNodes returns the number of a Slurm job's other nodes if this process is part of its batch script, and otherwise 0.
func (e Environment) IdleNodes() int {
	nodes, _ := strconv.Atoi(e.Get("SLURM_JOB_NUM_NODES"))
	if e.IsTask() || e.Get("SLURM_STEP_ID") != "" || e.Get("FLUX_JOB_ID") != "" {
		return 0
	}
	return max(nodes-1, 0)
}

// InnerFluxJob returns the ID of this process's job inside a Flux batch, or "".
func (e Environment) InnerFluxJob() string {
	_, inner := e.fluxJob()
	return inner
}

func (e Environment) jobName() string {
	if id, _ := e.fluxJob(); id != "" {
		return jobhooks.Job{Scheduler: "flux", ID: id}.Stage()
	}
	if id := e.Get("SLURM_JOB_ID"); id != "" {
		return jobhooks.Job{Scheduler: "slurm", ID: id}.Stage()
	}
	if id, err := flux.ParseID(e.Get("FLUX_ENCLOSING_ID")); err == nil { // this process belongs to a batch script
		return jobhooks.Job{Scheduler: "flux", ID: id.String()}.Stage()
	}
	return e.Get("PBS_JOBID")
}

// nodes returns the launch's nodes, if it knows them.
func (e Environment) nodes() (nodes []string, step string, err error) {
	// mpirun's helpers may be job steps on only some of its nodes, so its ranks go by the whole allocation.
	switch mpirun, parallel := e.mpirun(); {
	case mpirun && !parallel:
	case e.isFluxParallel():
		_, step = e.fluxJob()
		nodes, err = fluxNodes(e.Get("FLUX_JOB_ID"))
	case e.Get("FLUX_JOB_ID") != "" && !mpirun:
	case e.Get("SLURM_STEP_NODELIST") != "" && !mpirun:
		step = e.Get("SLURM_STEP_ID")
		nodes, err = hostlist.Expand(e.Get("SLURM_STEP_NODELIST"))
	case e.Get("SLURM_JOB_NODELIST") != "" && mpirun:
		nodes, err = hostlist.Expand(e.Get("SLURM_JOB_NODELIST"))
	case e.Get("PBS_NODEFILE") != "" && (mpirun || e.Get("PALS_RANKID") != ""):
		nodes, err = fileNodes(e.Get("PBS_NODEFILE"))
	}
	return nodes, step, err
}

func detect(env Environment, hostname string) Launch {
	nodes, step, err := env.nodes()
	self := selfAmong(nodes, hostname, env.Get("SLURMD_NODENAME"))
	if step != "" {
		nodes, step = env.component(nodes, step, self)
	}
	if err != nil || len(nodes) < 2 || self == "" {
		return Launch{Job: env.jobName()}
	}
	return Launch{Job: env.jobName(), Step: step, Nodes: nodes, Self: self}
}

// component narrows a heterogeneous Slurm step to this node's component. The others run commands of their own.
func (e Environment) component(nodes []string, step, self string) ([]string, string) {
	for i, list := range SlurmComponents(e.Get) {
		if own, _ := hostlist.Expand(list); slices.Contains(own, self) {
			return slices.DeleteFunc(nodes, func(node string) bool { return !slices.Contains(own, node) }), step + "+" + strconv.Itoa(i)
		}
	}
	return nodes, step
}

// SlurmComponents returns the node list of each component of a heterogeneous job.
func SlurmComponents(getenv func(string) string) (lists []string) {
	for {
		n := strconv.Itoa(len(lists))
		list := cmp.Or(getenv("SLURM_JOB_NODELIST_HET_GROUP_"+n), getenv("SLURM_JOB_NODELIST_PACK_GROUP_"+n))
		if list == "" {
			return lists
		}
		lists = append(lists, list)
	}
}

// selfAmong returns this node's entry in nodes. The host name comes first: mpirun may pass on another node's variables.
func selfAmong(nodes []string, names ...string) string {
	short := func(name string) string { return strings.SplitN(name, ".", 2)[0] }
	for _, name := range names {
		if slices.Contains(nodes, name) {
			return name
		}
		if i := slices.IndexFunc(nodes, func(node string) bool { return short(node) == short(name) }); i >= 0 {
			return nodes[i]
		}
	}
	return ""
}

func fluxNodes(job string) ([]string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), fluxTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "flux", "hostlist", job)
	cmd.Env = jobenv.For(cmd.Path, os.Environ())
	out, err := cmd.Output()
	if err != nil {
		return nil, err
	}
	return hostlist.Expand(strings.TrimSpace(string(out)))
}

// fileNodes reads a file that names a node once for each of its tasks.
func fileNodes(file string) ([]string, error) {
	text, err := input.ReadText(file)
	if err != nil {
		return nil, err
	}
	nodes, err := hostlist.ParseFile(string(text))
	slices.Sort(nodes)
	return slices.Compact(nodes), err
}
