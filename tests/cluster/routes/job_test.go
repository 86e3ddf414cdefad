package routes

import (
	"fmt"
	"strings"

	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// A scheduler runs jobs on a test cluster.
type scheduler interface {
	// newUser returns the account that runs the cell's jobs. The parameter number is unique to the cell, so a UID can be derived from it.
	newUser(c *cell, number int) user
	// submit starts a job on the cell's nodes. The job runs the shell lines in settings before its steps.
	submit(c *cell, src *source, settings string) allocation
}

// An allocation is the scheduler-specific part of a job.
type allocation interface {
	// id returns the name by which the user knows the job.
	id() string
	// launch starts a step in the background.
	launch(s *step)
	// finish lets the job exit normally, and cancel kills the job. Both wait until the scheduler has cleaned up after the job.
	finish()
	cancel()
}

// A job is a scheduler job whose steps all use the same image or directory.
type job struct {
	allocation
	c      *cell
	source *source
	over   bool
}

// submit starts a job. The job is cancelled if it is still running when the current subtest ends (see cell.part).
func (c *cell) submit(src *source, settings ...string) *job {
	j := &job{allocation: c.site.scheduler.submit(c, src, strings.Join(settings, "\n")), c: c, source: src}
	c.cleanup(func() {
		if !j.over {
			j.abort()
		}
	})
	return j
}

func (j *job) end() {
	j.finish()
	j.over = true
	j.c.killOrphans()
}

func (j *job) abort() {
	j.over = true
	j.cancel()
	j.c.killOrphans()
}

// runJob runs a single-step job to completion. Each task reads the given files.
func (c *cell) runJob(src *source, o stepOptions, files ...file) *job {
	j := c.submit(src)
	j.start(o).read(files...).end()
	j.end()
	return j
}

// batchCommands holds format strings for the Slurm or Flux command lines that manage a job.
type batchCommands struct {
	submit  string // takes the number of nodes, their names, more options and a script, and prints the job's ID
	step    string // takes the number of nodes, their names, the number of tasks, more options and a command
	cancel  string // takes the job's ID
	running string // takes the job's ID, and prints nothing once the job's epilogs have ended
}

// A batchJob is a job of Slurm or Flux. Its script is a shell that takes its commands from the test.
type batchJob struct {
	c        *cell
	commands batchCommands
	script   *shell
	jobID    string
}

func (b batchCommands) submitJob(c *cell, src *source, settings string) allocation {
	path := c.newDir("job") + "/script"
	j := &batchJob{c: c, commands: b, script: c.newShell(path)}
	c.writeFile(path, fmt.Sprintf("#!/bin/sh\n%s\nexec /bin/sh <%s.in >%[2]s.out 2>&1\n", settings, path))
	options := ""
	if c.route.jobOptions != nil {
		options = c.route.jobOptions(src) + " --image-host-script" // the script reads its steps from a pipe
	}
	j.jobID = c.mustRun(c.site.login, fmt.Sprintf(b.submit, len(c.hosts), hostList(c.hosts), options, path))
	return j
}

func (j *batchJob) id() string { return j.jobID }

func (j *batchJob) launch(s *step) {
	options, command := "", "/bin/sh "+s.program()+" "+s.source.directory
	if s.route.isCommand() {
		command = "/bin/sh " + s.dir + "/task"
	}
	if s.route.stepOptions != nil {
		options = s.route.stepOptions(s.source)
	}
	j.script.send(s.recorded(fmt.Sprintf(j.commands.step, len(s.on), hostList(s.on), len(s.tasks), options, command)))
}

func (j *batchJob) finish() {
	j.script.send("exit 0")
	j.awaitEnd()
}

func (j *batchJob) cancel() {
	j.c.mustRun(j.c.site.login, fmt.Sprintf(j.commands.cancel, j.jobID))
	j.awaitEnd()
}

func (j *batchJob) awaitEnd() {
	j.c.await("the end of the job", func() bool { return j.c.mustRun(j.c.site.login, fmt.Sprintf(j.commands.running, j.jobID)) == "" })
}

func hostList(hosts []*lab.Host) string {
	var names []string
	for _, h := range hosts {
		names = append(names, h.Name)
	}
	return strings.Join(names, ",")
}
