package jobspec

import (
	"cmp"
	"maps"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

var (
	// localPrograms run their arguments on their own node.
	localPrograms = append(strings.Fields(`time env exec eval command nohup timeout nice numactl taskset stdbuf sudo xargs`), shells...)
	// mpiLaunchers run their arguments on the nodes of the job.
	mpiLaunchers = strings.Fields(`mpirun mpiexec mpiexec.hydra mpirun_rsh orterun prterun mpprun ibrun aprun jsrun lrun`)
	// workerLaunchers run their arguments several times on their own node.
	workerLaunchers = strings.Fields(`torchrun deepspeed accelerate horovodrun`)

	maxProcs = regexp.MustCompile(`^(-[0rtx]*P|--max-procs)`)
)

// A place is where and how often a command runs.
type place struct {
	flow
	line       uint
	nodes      int         // The command's job or step has this many nodes; maxNodes means all nodes.
	launched   bool        // The command runs on each of these nodes, and not only on the first.
	tasks      int         // A node runs the command so many times at once; 0 means once. See also unknownTasks.
	assumption string      // Why the nodes are a guess, as part of a note; empty if they are known.
	container  bool        // The command runs in a container whose image is already counted.
	groups     []int       // The components of a heterogeneous job that the step runs on, if known.
	submission *submission // The background job or step that runs the command, or nil if the script waits for the command.

	hasEarlierPart, hasLaterPart bool      // The command starts together with other parts of 'srun A : B'.
	parts                        partNodes // It is zero outside a step.
}

// unknownTasks is a number of tasks per node that may be more than one.
const unknownTasks = -1

// running returns the number of nodes that run the command.
func (at place) running() int {
	if at.launched {
		return at.nodes
	}
	return 1
}

// startsInTurn reports whether the command is not in a submission, a pipeline of steps, or a later part of 'srun A : B'.
func (at place) startsInTurn() bool {
	return at.submission == nil && at.piped == nil && !at.hasEarlierPart
}

// within returns the place of a command that the control flow f reaches from at.
func (at place) within(f flow) place {
	at.inLoop = at.inLoop || f.inLoop
	at.conditional = at.conditional || f.conditional
	if f.conditional && at.launched && at.nodes > 1 {
		at.assumption = cmp.Or(at.assumption, "the condition is assumed to hold on all nodes")
	}
	at.job, at.piped = cmp.Or(f.job, at.job), f.piped
	at.background, at.indirect = at.background || f.background, at.indirect || f.indirect
	if f.indirect && !at.launched {
		at.launched, at.assumption = true, "the function is assumed to run on all nodes"
	}
	return at
}

// behind returns where a program other than srun and flux runs its arguments.
func (r *scriptReader) behind(at place, program string, args []string) place {
	isParallelXargs := program == "xargs" && slices.ContainsFunc(args, maxProcs.MatchString)
	if program == "parallel" || isParallelXargs {
		at.inLoop, at.background, at.job = true, true, &shellJob{owner: r.shell}
	}
	if slices.Contains(workerLaunchers, program) {
		at.tasks = unknownTasks
	}
	switch {
	case slices.Contains(mpiLaunchers, program):
		at.job = nil
		at.launched, at.assumption, at.tasks = true, "", cmp.Or(r.ranksPerNode(args), unknownTasks)
		if strings.Contains(strings.Join(args, " "), " : -") {
			at.assumption = "each program of " + program + " is assumed to run on all nodes"
			break
		}
		at = at.onHosts(program, launcherOptions(args))
		i := slices.IndexFunc(args, func(arg string) bool { return arg == "-n" || arg == "-np" })
		if i < 0 || i+1 == len(args) {
			break
		}
		if ranks, err := strconv.Atoi(args[i+1]); err == nil && ranks > 0 && ranks < maxNodes {
			at.nodes, at.tasks = min(at.nodes, ranks), min(at.tasks, ranks)
			if ranks == 1 {
				at.tasks = 1
			} else if at.tasks == 1 { // a round robin may return to a node
				at.tasks = r.divideAmongNodes(ranks, at.nodes)
			}
			if slots := r.ranksPerNode(args); slots > 1 && (ranks-1)/slots+1 < min(at.nodes, r.job.Nodes) {
				at.nodes, at.assumption = (ranks-1)/slots+1, program+" is assumed to fill one node after another"
			}
		}
	case !at.launched && !slices.Contains(localPrograms, program):
		at.launched, at.assumption = true, describe(program)+" is assumed to start the container on all nodes"
		if program != "parallel" && !r.job.hasOneNode() { // such as ssh, which may run each command on another node
			at.job = nil
		}
	}
	return at
}

var perNodeOption = regexp.MustCompile(`(?:^| )--?(?:npernode|ppn|perhost|N)[ =](\d+)|ppr:(\d+):node`)

var roundRobinOption = regexp.MustCompile(`(?:^| )--?(?:map-by[ =]node|bynode|pernode|rr)\b`)

// launcherOptions returns the arguments of an MPI launcher that precede the container runtime.
func launcherOptions(args []string) []string {
	isRuntime := func(arg string) bool {
		name := path.Base(arg)
		_, isEngine := engines[name]
		return isEngine || slices.Contains(shells, name) || slices.Contains(strings.Fields("apptainer singularity muster enroot shifter ch-run"), name)
	}
	if i := slices.IndexFunc(args, isRuntime); i >= 0 {
		return args[:i]
	}
	return args
}

var hostsOption = regexp.MustCompile(`(?:^| )(?:-H|--?hosts?)[ =](\S+)`)

// onHosts limits a place to the nodes that an MPI launcher's options list.
func (at place) onHosts(program string, options []string) place {
	hosts := map[string]bool{}
	for _, m := range hostsOption.FindAllStringSubmatch(strings.Join(options, " "), -1) {
		if strings.ContainsAny(m[1], "$[") {
			at.assumption = "the hosts of " + program + " are assumed to be all nodes"
			return at
		}
		for host := range strings.SplitSeq(m[1], ",") {
			name, _, _ := strings.Cut(host, ":")
			hosts[name] = true
		}
	}
	if len(hosts) > 0 {
		at.nodes = min(at.nodes, len(hosts))
	}
	return at
}

// ranksPerNode returns how many ranks an MPI launcher puts on a node, or 0 if that is unknown.
func (r *scriptReader) ranksPerNode(args []string) int {
	text, options := r.components[0]["ntasks-per-node"], strings.Join(launcherOptions(args), " ")
	if m := perNodeOption.FindStringSubmatch(options); m != nil {
		text = m[1] + m[2]
	} else if roundRobinOption.MatchString(options) {
		return 1
	}
	ranks, _ := strconv.Atoi(text)
	return ranks
}

// step returns where srun runs its command, before any explicit node count is applied.
func (r *scriptReader) step(at place, o options) place {
	jobNodes := at.nodes
	at.assumption = ""
	at.groups = r.groupsOf(o)
	groupNodes := r.nodesOfGroups(at.groups)
	at.nodes = cmp.Or(groupNodes, at.nodes)
	if len(r.components) > 1 && groupNodes == 0 {
		at.assumption = "the step is assumed to run on all components"
	}
	if tasks, err := strconv.Atoi(o["ntasks"]); err == nil && tasks > 0 {
		at.nodes = min(at.nodes, tasks)
	}
	variables := []string{"SLURM_NNODES", "SLURM_JOB_NUM_NODES"}
	if o["ntasks"]+o["ntasks-per-node"] == "" {
		variables = append(variables, "SLURM_NPROCS", "SLURM_NTASKS")
	}
	for _, name := range variables {
		nodes, err := strconv.Atoi(strings.Join(r.shell.vars[name], " "))
		if err == nil && nodes > 0 && nodes < r.job.Nodes && o["nodes"] == "" {
			at.nodes, at.assumption = min(at.nodes, nodes), "srun is assumed to take its number of nodes from $"+name
		}
	}
	selection := o["nodelist"] + o["relative"]
	nodes, _ := r.withoutImpliedNodes(o).nodes()
	avoidsEarlier := o["exclude"] != "" && cmp.Or(nodes, at.nodes) < r.job.Nodes && !at.inLoop // other steps just avoid a bad node
	if avoidsEarlier {
		selection += " without " + o["exclude"]
	}
	selectsOtherNodes := selection != "" && (!r.selections[selection] || strings.Contains(selection, unknown))
	r.selections[selection] = true
	if !at.background && !selectsOtherNodes {
		return at
	}
	at.submission = &submission{copies: 1, nodes: map[string]int{}, outer: at.submission, outerNodes: jobNodes, isAwaited: !at.background}
	at.submission.avoidsEarlier = !at.background && o["relative"] != "0"
	switch {
	case cmp.Or(nodes, at.nodes) >= r.job.Nodes:
	case at.inLoop:
		at.submission.copies, at.assumption = maxNodes, "the steps of this loop are assumed to cover all nodes"
	default:
		at.assumption = "the step is assumed to have nodes of its own"
	}
	return at
}

// tasksPerNode returns the most tasks that a step's options, or else those of its job or component, put on a node.
func (r *scriptReader) tasksPerNode(step place, o options) int {
	switch groups := r.groupsOf(o); {
	case o["ntasks"]+o["ntasks-per-node"]+o["ntasks-per-gpu"] != "":
	case len(groups) == 1:
		o = r.components[groups[0]]
		nodes, _ := o.nodes()
		step.nodes = cmp.Or(nodes, step.nodes)
	case len(r.components) > 1 && slices.ContainsFunc(r.components, options.setsTasks):
		return unknownTasks
	default:
		o, step.nodes = r.components[0], maxNodes
	}
	count := cmp.Or(o["ntasks"], o["ntasks-per-node"])
	tasks, err := strconv.ParseUint(count, 10, 24)
	switch {
	case !o.setsTasks() && o["gpus-per-task"] == "":
		return 1
	case err != nil:
		return unknownTasks
	case o["ntasks"] == "":
		return int(tasks)
	}
	return r.divideAmongNodes(int(tasks), step.nodes)
}

// setsTasks reports whether options determine a number of tasks, perhaps by the nodes' hardware.
func (o options) setsTasks() bool {
	return o["ntasks"]+o["ntasks-per-node"]+o["ntasks-per-gpu"]+o["ntasks-per-socket"]+o["ntasks-per-core"] != ""
}

// divideAmongNodes returns the share of some tasks that each node of a step runs, rounded up.
func (r *scriptReader) divideAmongNodes(tasks, nodes int) int {
	nodes = max(1, min(nodes, cmp.Or(r.job.Nodes, r.job.guessedNodes, nodes)))
	return (tasks + nodes - 1) / nodes
}

// takeMostNodes limits a step's nodes to its tasks, and replaces a range with the most that its job or component has, as srun does.
func (r *scriptReader) takeMostNodes(o options) {
	lower, upper, isRange := strings.Cut(o["nodes"], "-")
	most, err := strconv.Atoi(cmp.Or(upper, lower))
	isOpen := isRange && r.job.Nodes == 0
	if err != nil || isOpen {
		return
	}
	if tasks, err := strconv.Atoi(o["ntasks"]); err == nil && tasks > 0 {
		most = min(most, tasks)
	}
	if isRange {
		most = min(most, cmp.Or(r.nodesOfGroups(r.groupsOf(o)), r.job.Nodes))
	}
	o["nodes"] = strconv.Itoa(most)
}

// withoutImpliedNodes returns a step's options without those from which sbatch would derive a node count. Inside a job, srun takes the
// job's count instead, as far as it has tasks.
func (r *scriptReader) withoutImpliedNodes(o options) options {
	if r.job.Nodes == 0 {
		return o
	}
	o = maps.Clone(o)
	delete(o, "ntasks-per-node")
	delete(o, "nodelist")
	return o
}

// assumedCPUs is the size of a node where a job asks only for tasks.
const assumedCPUs = 64

// guessNodes returns the likely size of a job that does not state it, and the reason. It returns 0 if there is no guess.
func (o options) guessNodes() (nodes int, reason string) {
	if all, each := gpuCount(o["gpus"]), gpuCount(o["gpus-per-node"]); all > 0 && each > 0 {
		return (all + each - 1) / each, "for its GPUs"
	}
	if o["ntasks"] == "" {
		return 1, "as sbatch does by default"
	}
	tasks, tasksErr := strconv.ParseUint(o["ntasks"], 10, 20)
	cpus, cpusErr := strconv.ParseUint(cmp.Or(o["cpus-per-task"], "1"), 10, 20)
	if tasksErr != nil || cpusErr != nil {
		return 0, ""
	}
	perNode := max(1, assumedCPUs/max(1, cpus)) // a task cannot span nodes
	return int((tasks + perNode - 1) / perNode), "for its tasks on nodes with " + strconv.Itoa(assumedCPUs) + " CPUs"
}

// guessNodesFromSteps gives a script without directives the nodes that its steps need, if each of them has a node count.
func (r *scriptReader) guessNodesFromSteps(text string) {
	j, nodes := r.job, r.largestStep
	for _, image := range j.Images { // steps may run side by side
		nodes = max(nodes, image.Nodes)
	}
	hasDirectives := j.guessedNodes > 0 || isForOtherThanFlux(text)
	if !hasDirectives && r.largestStep > 0 && nodes < maxNodes {
		j.guessedNodes, j.guessReason = nodes, "for its steps"
	}
}

// gpuCount reads [TYPE:]COUNT. It returns 0 for anything else.
func gpuCount(text string) int {
	n, err := strconv.ParseUint(text[strings.LastIndexByte(text, ':')+1:], 10, 20)
	if err != nil {
		return 0
	}
	return int(n)
}
