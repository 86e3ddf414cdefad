package slurm

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/jobhooks"
)

// A Record is one job as `scontrol show job` prints it.
type Record string

// field returns the first value of a key, or "" if it is missing or unset. A user can forge one in a job's name, and so
// mislead the hooks about that job only.
func (r Record) field(key string) string {
	for word := range strings.FieldsSeq(string(r)) {
		if value, ok := strings.CutPrefix(word, key+"="); ok {
			return strings.TrimPrefix(value, "(null)")
		}
	}
	return ""
}

func (r Record) number(key string) int {
	n, _ := strconv.ParseUint(r.field(key), 10, 31) // 0 if it is missing
	return int(n)
}

// Find returns the record of a job from the output of `scontrol show job`, and the name by which scontrol addresses
// only that job. For the first component of a heterogeneous job, the ID would mean all components.
func Find(id, shown string) (name string, r Record) {
	name, record := Select(id, shown)
	_, component, ok := strings.Cut("\n"+shown, "\nJobId="+id+" HetJobId=")
	if !ok {
		return name, Record(record)
	}
	component, _, _ = strings.Cut(component, "\nJobId=")
	r = Record("HetJobId=" + component)
	if r.field("HetJobId") == id {
		name = id + "+0"
	}
	return name, r
}

// Leader returns the ID of the heterogeneous job that r is a component of, or "".
func (r Record) Leader() string {
	if id, err := strconv.ParseUint(r.field("HetJobId"), 10, 32); err == nil {
		return strconv.FormatUint(id, 10)
	}
	return ""
}

// Partition returns the partition that the job runs in.
func (r Record) Partition() string { return r.field("Partition") }

// Nodes returns the nodes that the job runs on.
func (r Record) Nodes() []string {
	nodes, _ := r.nodeList("NodeList") // none if the list is invalid
	return nodes
}

// Requeueable is false for an interactive job, and for one with --no-requeue.
func (r Record) Requeueable() bool { return r.field("BatchFlag") != "0" && r.field("Requeue") != "0" }

// AwaitsProlog reports whether none of the job's work can have begun, because it waits for the prolog that runs for j.
// Only PrologFlags=DeferBatch makes a script wait for other nodes than its own, and then only for those of the first
// component. Without Alloc, their prologs run as late as their first step. conf is slurm.conf.
func (r Record) AwaitsProlog(j jobhooks.Job, conf []byte) bool {
	inProlog := r.field("Reason") == "Prolog" // only with Alloc
	switch {
	case j.Here == "": // PrologSlurmctld
		return true
	case r.field("BatchFlag") == "0":
		return inProlog
	case r.Leader() != "" && r.Leader() != j.ID:
		return false
	}
	return r.field("BatchHost") == j.Here || inProlog && hasFlag(Setting(conf, "PrologFlags"), "DeferBatch")
}

// Stopped reports whether the job has been cancelled or requeued, or has ended.
func (r Record) Stopped() bool {
	state := r.field("JobState")
	return state != "" && state != "RUNNING" && state != "CONFIGURING" && state != "SUSPENDED" && state != "RESIZING" &&
		state != "STOPPED" && state != "SIGNALING"
}

// Requeued reports whether the job is on its way back into the queue, or there.
func (r Record) Requeued() bool {
	state := r.field("JobState")
	return r.Requeueable() && (state == "PENDING" || state == "COMPLETING")
}

// RestartCount returns how often the job has been requeued, for any reason.
func (r Record) RestartCount() int { return r.number("Restarts") }

var retryMark = regexp.MustCompile(`(?m)^ *AdminComment=muster: .* \[retry (\d{1,9}), restart (\d{1,9})\] *$`)

// Retries returns how many of hooks.retries the job has used. Slurm counts all restarts together, so the hooks keep their
// own count in AdminComment. It starts again after a restart for another reason, such as preemption.
func (r Record) Retries() int {
	m := retryMark.FindStringSubmatch(string(r))
	if m == nil || m[2] != strconv.Itoa(r.RestartCount()) {
		return 0
	}
	n, _ := strconv.Atoi(m[1]) // at most nine digits
	return n
}

// Mark returns the end of the AdminComment from which Retries reads a count after the job's next restart.
func (r Record) Mark(retries int) string {
	return fmt.Sprintf(" [retry %d, restart %d]", retries, r.RestartCount()+1)
}

// Backoff returns how long a job stays in the queue before a retry, counted from 1. The first has only Slurm's own
// delay, two minutes by default; the others wait 8, 32 and then 60 minutes.
func Backoff(retry int) time.Duration {
	if retry <= 1 {
		return 0
	}
	return min(2*time.Minute<<(2*min(retry-1, 3)), time.Hour)
}
