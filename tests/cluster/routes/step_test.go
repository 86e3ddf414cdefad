package routes

import (
	"fmt"
	"os"
	"strings"
	"syscall"

	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// A shell runs on a node, reads its commands from a named pipe, and writes to a file.
type shell struct {
	input  *os.File
	output string
}

// newShell creates the named pipe PATH.in for a shell that will write to PATH.out. The enclosing cell.part closes the pipe during cleanup.
// The shell then reads EOF and exits.
func (c *cell) newShell(path string) *shell {
	c.must(syscall.Mkfifo(path+".in", 0o644))
	input, err := os.OpenFile(path+".in", os.O_RDWR, 0) // unlike O_WRONLY, this mode does not wait for a reader
	c.must(err)
	c.cleanup(func() { _ = input.Close() })
	return &shell{input, path + ".out"}
}

func (s *shell) send(line string) { _, _ = s.input.WriteString(line + "\n") }

// taskProgram is the script that every task runs. A task claims the lowest unused number N by creating taskN.out. The task then starts a
// shell that reads commands from taskN.in. These commands find the source's files under $ROOT/.
const taskProgram = `export ROOT=$1; dir=${0%/*}; n=0
set -C; until true 2>/dev/null >$dir/task$n.out; do n=$((n+1)); [ $n -lt 9 ] || exit 1; done
exec /bin/sh <$dir/task$n.in >>$dir/task$n.out 2>&1
`

// stepOptions configure a step. By default, a step runs one task on each node of the job.
type stepOptions struct {
	on      []*lab.Host // the nodes that run the step; nil means all of the job's nodes
	perNode int         // the number of tasks on each node
	route   *route      // overrides the cell's route, if set
	// warmUp makes each task run the route's command twice, the first time with an empty script. After the first run, each task appends a
	// newline to the file "warm", so that the test can count the finished runs.
	warmUp bool
	// late lists the nodes whose tasks wait for step.release before they run the route's command. The field is ignored if the route has no
	// command, because the scheduler then prepares all nodes at once.
	late []*lab.Host
}

// A step is a set of tasks that a job starts together.
type step struct {
	stepOptions
	c      *cell
	source *source
	dir    string   // contains the step's scripts, pipes and output
	tasks  []*shell // in the order in which the tasks start
	gate   *shell   // a pipe that blocks the tasks on the nodes in stepOptions.late until release is called
	calls  int      // how many commands the test has sent
}

// start launches a step, and returns without waiting for its tasks.
func (j *job) start(o stepOptions) *step {
	s := j.c.newStep(j.source, o)
	j.launch(s)
	return s
}

// newStep writes the scripts of a step. If the route is a command, the caller must make each task run the script "task" in step.dir.
func (c *cell) newStep(src *source, o stepOptions) *step {
	if o.on == nil {
		o.on = c.hosts
	}
	if o.route == nil {
		o.route = c.route
	}
	o.perNode = max(1, o.perNode)
	s := &step{stepOptions: o, c: c, source: src, dir: c.newDir("step")}
	c.must(os.Chmod(s.dir, 0o777)) // if root starts the tasks, they run as the image's USER, who must be able to write here
	c.steps = append(c.steps, s)
	for i := range len(o.on) * o.perNode {
		s.tasks = append(s.tasks, c.newShell(fmt.Sprint(s.dir, "/task", i)))
	}
	s.gate = c.newShell(s.dir + "/gate")
	c.writeFile(s.program(), taskProgram)
	if o.route.isCommand() {
		c.writeFile(s.dir+"/binding", "")
		script := ""
		if o.warmUp {
			script += fmt.Sprintf("(%s) || exit\necho >>%s/warm\n", o.route.command(src, "/dev/null"), s.dir)
		}
		for _, h := range o.late {
			script += fmt.Sprintf("[ $(hostname) != %s ] || { read line <%s/gate.in; . %[2]s/binding; }\n", h.Name, s.dir)
		}
		c.writeFile(s.dir+"/task", script+o.route.command(src, s.program())+"\n")
	}
	return s
}

func (s *step) program() string { return s.dir + "/program" }

// recorded returns a shell line that runs command in the background, and saves the results for step.output and step.status.
func (s *step) recorded(command string) string {
	return fmt.Sprintf(": >%s/input; { %s; echo $? >%[1]s/status; } <%[1]s/input >%[1]s/output 2>&1 &", s.dir, command)
}

// output returns what muster, the runtime and the scheduler have printed. The tasks' own output is not part of it.
func (s *step) output() string { return readFile(s.dir + "/output") }

// status returns the step's exit code, or "" while the step runs.
func (s *step) status() string { return strings.TrimSpace(readFile(s.dir + "/status")) }

// release unblocks the tasks on the nodes in stepOptions.late.
func (s *step) release() {
	for range s.late {
		s.gate.send("")
	}
}

// confine makes each task on the nodes in stepOptions.late bind itself to one CPU. The processes that launch the tasks stay unbound. This
// imitates Slurm's task/affinity plug-in on a cluster that uses no cpusets.
func (s *step) confine() {
	s.c.writeFile(s.dir+"/binding", `taskset -pc $(awk '/^Cpus_allowed_list/ { print $2 + 0 }' /proc/self/status) $$ >/dev/null
export SLURM_CPUS_ON_NODE=1 SLURM_CPU_BIND_TYPE=mask_cpu: SLURM_CPU_BIND_LIST=0x$(taskset -p $$ | awk '{ print $NF }')
`)
}

// started returns how many tasks have started their program.
func (s *step) started() (n int) {
	for n < len(s.tasks) && exists(s.tasks[n].output) {
		n++
	}
	return n
}

// await is like cell.await, but gives up as soon as the step has ended.
func (s *step) await(what string, ready func() bool) {
	s.c.await(what, func() bool { return ready() || s.status() != "" })
	if !ready() {
		s.c.fatalf("the step ended with exit code %s before %s: %s", s.status(), what, s.output())
	}
}

func (s *step) awaitTasks(n int) {
	s.await("the start of its tasks", func() bool { return s.started() >= n })
}

// send sends a shell command to the given tasks. The returned function waits for the command to finish, and returns each task's output.
func (s *step) send(command string, tasks ...*shell) (outputs func() []string) {
	s.calls++
	begin, end := fmt.Sprintf("[begin %d]", s.calls), fmt.Sprintf("[end %d]", s.calls)
	for _, task := range tasks {
		task.send(fmt.Sprintf("echo '%s'; %s; echo '%s'", begin, command, end))
	}
	return func() (all []string) {
		for _, task := range tasks {
			s.await("the end of "+command, func() bool { return strings.Contains(readFile(task.output), end) })
			_, text, _ := strings.Cut(readFile(task.output), begin)
			text, _, _ = strings.Cut(text, end)
			all = append(all, strings.TrimSpace(text))
		}
		return all
	}
}

// startReading makes every task read a file of the source. The returned function waits for the reads, and checks the content.
func (s *step) startReading(f file) (wait func()) {
	s.awaitTasks(len(s.tasks))
	outputs := s.send("md5sum <$ROOT/"+f.name, s.tasks...)
	return func() {
		for _, got := range outputs() {
			if !strings.HasPrefix(got, f.digest) {
				s.c.fatalf("a task could not read the file %q: %s", f.name, got)
			}
		}
	}
}

// read makes every task read the files.
func (s *step) read(files ...file) *step {
	for _, f := range files {
		s.startReading(f)()
	}
	return s
}

// end makes the tasks exit, and then kills any orphaned processes.
func (s *step) end() {
	s.awaitTasks(len(s.tasks))
	for _, task := range s.tasks {
		task.send("exit 0")
	}
	s.c.await("the end of the step", func() bool { return s.status() != "" })
	s.c.killOrphans()
	if s.status() != "0" {
		s.c.fatalf("the step ended with exit code %s: %s", s.status(), s.output())
	}
}
