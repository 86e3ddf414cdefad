package report

import (
	"fmt"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// A route describes how a job got its image, which determines the remedies that apply to the job.
type route struct {
	scheduler string // "slurm", "flux", "kubernetes" or empty
	mounted   bool   // true if agents, rather than the job's own commands, mounted the image
	agentless bool
	job       string
	nodes     []string
}

// podsRunning is the readiness level that the report of a Kubernetes Job uses.
const podsRunning control.Ready = "running"

func routeOf(stage control.Record, run []*visit) route {
	by := route{agentless: stage.Agentless, job: stage.Job, nodes: hostNames(stage.Hosts)}
	by.mounted = stage.Within == "" && slices.ContainsFunc(run, func(v *visit) bool { return v.State.Mount != "" && !measured(v.Record).SharedDir })
	switch prefix, _, _ := strings.Cut(stage.Job, "-"); {
	case stage.Asked == podsRunning:
		by.scheduler = "kubernetes"
	case prefix == "slurm" || prefix == "flux":
		by.scheduler = prefix
	}
	return by
}

// lateStart is the remedy for a node that began later than the others.
func (by route) lateStart() string {
	const prolog = "ask the administrator whether it was booting or in another prolog"
	const before = "check what ran on that node before the image was requested"
	switch {
	case by.scheduler == "kubernetes":
		return "see in its pod's events whether the pod waited for a node"
	case by.scheduler == "slurm" && by.mounted:
		return prolog + ", and whether Slurm has PrologFlags=Alloc"
	case by.scheduler != "" && by.mounted:
		return prolog
	case by.scheduler == "" && !by.agentless: // one command may have asked all agents at once
		return before + ", and ask the administrator whether its agent was running"
	}
	return before
}

// aboutNode is the remedy for a cause on one node.
func (by route) aboutNode(cause Cause, node string) string {
	exclude := by.exclude("the node", node)
	switch cause {
	case CauseLink:
		return exclude + ", and ask the administrator to check its network link"
	case CauseUnknown:
		return "if it recurs, " + exclude + " and tell the administrator"
	case causeAgent:
		if by.agentless {
			return "check whether the job was suspended, which counts as waiting; otherwise ask the administrator whether the node was swapping or its disk stalled"
		}
	}
	return remedies[cause]
}

// downloader names what fetches the image on a node.
func (by route) downloader() string {
	if by.agentless {
		return "tasks"
	}
	return "agent"
}

// exclude says how to keep a job off the nodes in a host list.
func (by route) exclude(what, list string) string {
	if by.scheduler == "slurm" {
		return fmt.Sprintf("submit with '--exclude=%s'", shellWord(list))
	}
	return "exclude " + what
}

// prestage says how to get an image to the nodes before the job.
func (by route) prestage(image string) string {
	switch {
	case by.agentless:
		return "ask the administrator to have muster's agents fetch it before the job"
	case by.scheduler == "kubernetes":
		return "add the image to the chart's prestage.images"
	case isFile(image): // Suggest staging, because prestaging would read the file once for each node.
		return fmt.Sprintf("run 'muster stage %s --ready complete --no-mount --hosts %s' on one of these nodes beforehand",
			shellWord(image), shellWord(hostlist.Fold(by.nodes)))
	}
	return fmt.Sprintf("have an administrator run 'muster prestage %s --wait' on the nodes beforehand", shellWord(image))
}

// readyOption returns the scheduler's option that makes a job wait for a readiness, if there is one.
func (by route) readyOption(ready control.Ready) string {
	option := map[string]string{"slurm": "--image-ready=", "flux": "-o muster.ready="}[by.scheduler]
	if !by.mounted || option == "" {
		return ""
	}
	return option + string(ready)
}

// inspect is the remedy for unexplained time.
func (by route) inspect() string {
	if namespace, name, _ := strings.Cut(by.job, "/"); by.scheduler == "kubernetes" {
		return fmt.Sprintf("run 'kubectl describe pods -n %s -l job-name=%s' for the pods' events", shellWord(namespace), shellWord(name))
	}
	return fmt.Sprintf("if it recurs, send the output of 'muster report %s --detail' to the administrator", shellWord(by.job))
}
