package reports

import (
	"context"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/jobhooks/flux"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

const (
	slurmTimeout = 10 * time.Second
	maxHints     = 8 // nodes of a job to search for its record
)

// A stagedJob is a name under which hooks stage a job, and nodes that should know it, if any are known.
type stagedJob struct {
	name  string
	nodes []string
	task  string // as in 106_1, for a task of an array, or 106+1, for a component of a heterogeneous job
}

// A SlurmClient runs one of Slurm's commands.
type SlurmClient func(ctx context.Context, client string, args ...string) (string, error)

// slurmID matches 106, an array's task 106_1 and a heterogeneous job's component 106+0, each with an optional step.
var slurmID = regexp.MustCompile(`^((\d{1,10})(?:([_+])(\d{1,10}))?)(?:\.(?:\d+|batch|extern|interactive))?$`)

// meanings returns what a job ID may stand for, to be tried in order. An array or a heterogeneous job is several jobs.
func (q Query) meanings(ctx context.Context, job string) (all [][]stagedJob) {
	names := jobNames(job)
	m := slurmID.FindStringSubmatch(job)
	if m != nil && m[3] != "_" {
		first, _ := strconv.ParseUint(m[2], 10, 64)
		offset, _ := strconv.ParseUint(m[4], 10, 64) // components have consecutive IDs
		if name := "slurm-" + strconv.FormatUint(first+offset, 10); !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	var known []stagedJob
	if m != nil {
		known = q.askSlurm(ctx, m[1])
	}
	if len(known) > 0 {
		all = append(all, known)
	}
	for _, name := range names {
		switch {
		case len(known) == 0:
			all = append(all, []stagedJob{{name: name}})
		case !strings.HasPrefix(name, "slurm-"): // without searching the whole cluster
			all = append(all, []stagedJob{{name: name, nodes: known[0].nodes}})
		}
	}
	return all
}

// noteForgotten warns if Slurm no longer knows which jobs an ID stands for.
func (q Query) noteForgotten(ctx context.Context, job string, meanings [][]stagedJob, found recordedJob) {
	id, _, _ := strings.Cut(job, ".")
	isUnlisted := meanings[0][0].name == job // what Slurm lists would come first
	isGuessed := isUnlisted && found.name == "slurm-"+id
	if isGuessed && q.Notes != nil && q.slurmResponds(ctx) {
		q.note("Slurm no longer lists job %s; if it was an array or a heterogeneous job, this is only one member", id)
	}
}

// slurmResponds tells a forgotten job from a missing controller, because squeue fails for both.
func (q Query) slurmResponds(ctx context.Context) bool {
	if q.Slurm == nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, slurmTimeout/5)
	defer cancel()
	_, err := q.Slurm(ctx, "sinfo", "--noheader", "--format=%P")
	return err == nil
}

// isArrayTask reports whether job is written like a task of a Slurm array.
func isArrayTask(job string) bool { return slurmID.MatchString(job) && strings.Contains(job, "_") }

// jobNames are the names that a job may have been staged under: hooks prefix the scheduler's job ID.
func jobNames(job string) []string {
	names := []string{job}
	if strings.Trim(job, "0123456789.") == "" {
		names = append(names, "slurm-"+job)
	}
	if id, err := flux.ParseID(job); err == nil {
		names = append(names, "flux-"+id.String())
	}
	return names
}

// askSlurm finds the jobs that an ID stands for. Prologs know each task and component only by a number of its own.
// The controller forgets jobs soon after they end, and not every site has accounting.
func (q Query) askSlurm(ctx context.Context, id string) []stagedJob {
	if q.Slurm == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, slurmTimeout)
	defer cancel()
	whole, _, _ := strings.Cut(id, "+")
	queue, _ := q.Slurm(ctx, "squeue", "--noheader", "--states=all", "--jobs="+whole, "--format=%i|%A|%N")
	isWholeArray := !isArrayTask(id) && strings.Contains(queue, "_")
	if jobs := parseJobs(id, queue); len(jobs) > 0 && !isWholeArray {
		return jobs
	}
	accounting, _ := q.Slurm(ctx, "sacct", "--noheader", "--parsable2", "--allocations", "--jobs="+whole, "--format=JobID,JobIDRaw,NodeList")
	return parseJobs(id, queue+"\n"+accounting)
}

// parseJobs selects id, or its tasks or components, from lines with a job's printed ID, its number and its nodes.
func parseJobs(id, lines string) (jobs []stagedJob) {
	listed := map[string]bool{}
	for line := range strings.Lines(lines) {
		f := strings.Split(strings.TrimSpace(line), "|")
		if len(f) != 3 || slurmID.FindString(f[0]) == "" { // such as the pending tasks 106_[2-9]
			continue
		}
		selected := f[0] == id || f[1] == id || strings.HasPrefix(f[0], id+"_") || strings.HasPrefix(f[0], id+"+")
		if _, err := strconv.ParseUint(f[1], 10, 32); err != nil || !selected || listed[f[1]] {
			continue
		}
		listed[f[1]] = true
		nodes, _ := hostlist.ExpandAll(f[2]) // a job that has not started has none
		job := stagedJob{name: "slurm-" + f[1], nodes: nodes}
		if strings.ContainsAny(f[0], "_+") {
			job.task = f[0]
		}
		jobs = append(jobs, job)
	}
	return jobs
}
