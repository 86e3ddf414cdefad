package jobspec

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// A fluxCommand is a command of Flux that submits jobs.
type fluxCommand struct {
	verb    string
	args    []string
	outside bool // The jobs go to an enclosing Flux instance, so they do not run on the script's nodes.
}

// parseFluxCommand reads the arguments of the program flux, and reports whether they submit jobs.
func parseFluxCommand(args []string) (c fluxCommand, submits bool) {
	for i, arg := range args {
		switch {
		case arg == "mini": // Early Flux releases had the submission commands under "flux mini".
		case strings.HasPrefix(arg, "--"):
			c.outside = c.outside || arg == "--parent" || arg == "--root"
		case strings.HasPrefix(arg, "-"):
			c.outside = c.outside || strings.ContainsAny(arg, "pr")
		default:
			c.verb, c.args = arg, args[i+1:]
			return c, slices.Contains([]string{"run", "submit", "bulksubmit", "batch", "alloc"}, arg)
		}
	}
	return c, false
}

// A submission is a job that runs while the script continues. Its nodes are therefore counted in addition to those of other jobs.
type submission struct {
	avoidsEarlier bool // It excludes nodes, which are taken to be those of earlier steps.
	isAwaited     bool // It only selects other nodes, and the script waits for it.

	copies int
	nodes  map[string]int // the number of nodes counted so far for each image
	// outer is the submission that started this job's Flux instance, or nil. outerNodes is the number of nodes in that instance.
	outer      *submission
	outerNodes int
}

// add records that each copy of the job needs the image ref on the given number of nodes. It returns the increase in the image's total
// node count.
func (s *submission) add(ref string, nodes int) int {
	more := max(0, min(nodes*s.copies, maxNodes)-s.nodes[ref])
	s.nodes[ref] += more
	if s.outer == nil {
		return more
	}
	return s.outer.add(ref, min(s.outer.nodes[ref]/max(s.outer.copies, 1)+more, s.outerNodes))
}

// flux adds the images of the jobs that a command submits.
func (r *scriptReader) flux(at place, c fluxCommand) {
	switch {
	case c.outside:
		r.job.skip("Line %d submits a separate job to an enclosing instance; its containers are not counted.", at.line)
	case c.verb == "bulksubmit":
		template, inputs, complete := bulkInputs(c.args)
		at.inLoop = at.inLoop || !complete
		for _, values := range inputs {
			if !r.fluxJob(at, c.verb, template, values) {
				return
			}
		}
	default:
		r.fluxJob(at, c.verb, c.args, nil)
	}
}

// fluxJob adds the images of one job. For bulksubmit, the inputs parameter holds the values of the job's placeholders. fluxJob reports
// false if the reader's budget is used up.
func (r *scriptReader) fluxJob(at place, verb string, args, inputs []string) bool {
	if verb == "submit" || verb == "bulksubmit" {
		args = fillPlaceholders(args, inputs)
	}
	if !r.shell.spend(1 + len(strings.Join(args, " "))) {
		r.job.skip("Line %d: the script submits too many jobs; further containers are not counted.", at.line)
		return false
	}
	f := newFluxOptions()
	words := f.read(args)
	if f.has("dry-run", "dry", "help") {
		return true
	}
	o := f.options()
	if dir := o["chdir"]; dir != "" {
		defer func(before string) { r.shell.dir = before }(r.shell.dir)
		r.shell.changeDir([]string{"cd", dir})
	}
	at = r.launch(fluxPlace(at, verb, f), o)
	at.tasks = r.fluxTasksPerNode(at, f)
	if verb == "batch" || verb == "alloc" {
		// The new Flux instance does not run in a container itself. Its image option applies only to the jobs that it starts.
		at.container, at.launched, at.tasks = false, false, 0
		r.instances = append(r.instances, o)
	}
	switch {
	case verb != "batch":
		r.command(at, command{words: words})
	case f.has("wrap"):
		r.nested(at, strings.Join(words, " "))
	case len(words) > 0:
		r.otherScript(words[0])
	}
	return true
}

// fluxTasksPerNode is like tasksPerNode. A Flux job inherits no task count.
func (r *scriptReader) fluxTasksPerNode(job place, f fluxOptions) int {
	switch {
	case f.has("tasks-per-core"):
		return unknownTasks
	case f.has("ntasks", "tasks-per-node"):
		return r.tasksPerNode(job, options{"ntasks": f.named["ntasks"], "ntasks-per-node": cmp.Or(f.named["tasks-per-node"], "1")})
	}
	return 1
}

// fluxExec returns the command of "flux exec", and where it runs.
func fluxExec(at place, args []string) (place, []string) {
	o, words := runtimeSyntax{switches: "label-io noinput verbose quiet with-imp", shortSwitches: "lnvq"}.parse(args)
	ranks := cmp.Or(o["r"], o["rank"], "all")
	at.launched, at.assumption = true, ""
	if named, err := hostlist.Expand("n[" + ranks + "]"); err == nil {
		at.nodes, ranks = min(at.nodes, len(named)), "all"
	}
	if ranks != "all" || cmp.Or(o["x"], o["exclude"], o["j"], o["jobid"]) != "" {
		at.assumption = "flux exec is assumed to leave out no node"
	}
	return at, words
}

// fluxPlace returns where a job runs, before any explicit node count is applied. If the job runs concurrently with other jobs, the result
// has a new submission.
func fluxPlace(at place, verb string, f fluxOptions) place {
	instanceNodes := at.nodes
	at.assumption = ""
	tasks := cmp.Or(f.named["ntasks"], f.named["cores"])
	if verb != "batch" && verb != "alloc" { // a job inherits no size from its instance
		tasks = cmp.Or(tasks, "1")
	}
	if n, err := strconv.Atoi(tasks); err == nil && n > 0 && !f.has("nodes", unknownOption) {
		at.nodes = min(at.nodes, n)
	} else if !f.has("nodes") && tasks != "" {
		at.assumption = "the number of tasks is only known when the script runs; all nodes are assumed"
	}
	waits := verb == "run" || verb == "alloc" && !f.has("bg") || verb == "submit" && f.has("wait", "watch") && !f.has("cc")
	if waits && !at.background {
		return at
	}
	copies := f.copies()
	if at.inLoop {
		copies, at.assumption = maxNodes, "these jobs are assumed to cover all nodes"
	}
	at.submission = &submission{copies: copies, nodes: map[string]int{}, outer: at.submission, outerNodes: instanceNodes}
	return at
}

// adoptInstance handles a script that runs on a login node and has exactly one "flux batch" or "flux alloc" command. It takes the job's
// size and time limit from that command, unless a directive has set the size.
func (r *scriptReader) adoptInstance() {
	if r.job.Nodes > 0 || len(r.instances) != 1 {
		return
	}
	nodes, err := r.instances[0].nodes()
	if err != nil || nodes == 0 {
		return
	}
	limit, _ := r.instances[0].timeLimit() // Ignore the time limit if it depends on a variable whose value is unknown.
	r.job.Nodes, r.job.TimeLimit = nodes, cmp.Or(r.job.TimeLimit, limit.Seconds())
	r.job.script = "" // the command would keep its own count
	r.job.note("The node count is that of the script's 'flux batch' or 'flux alloc' command.")
}
