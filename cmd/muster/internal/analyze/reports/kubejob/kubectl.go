package kubejob

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os/exec"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/internal/jobenv"
	"github.com/muster-hpc/muster/jobhooks"
)

const (
	listTimeout = 2 * time.Minute
	execTimeout = 30 * time.Second
	execFanOut  = 16

	// As in the chart.
	agentSelector  = "app=muster"
	agentDaemonSet = "muster"
)

// Kubectl holds kubectl's flags of the same names. Empty ones have kubectl's defaults.
type Kubectl struct{ Kubeconfig, Context, Namespace string }

// run runs kubectl in a namespace, and decodes its output. Without output, v is unchanged.
func (k Kubectl) run(ctx context.Context, timeout time.Duration, v any, namespace string, args ...string) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var flags []string
	for _, f := range [][2]string{{"kubeconfig", k.Kubeconfig}, {"context", k.Context}, {"namespace", namespace}} {
		if f[1] != "" {
			flags = append(flags, "--"+f[0]+"="+f[1])
		}
	}
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, "kubectl", append(flags, args...)...)
	cmd.Stderr, cmd.WaitDelay, cmd.Env = &stderr, time.Second, jobenv.Original()
	out, err := cmd.Output()
	switch {
	case errors.Is(err, exec.ErrNotFound):
		return input.Errorf("kubectl is not on PATH; the report of a Kubernetes Job needs it")
	case err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded):
		return fmt.Errorf("kubectl %s: no answer in %v", args[0], timeout)
	case err != nil:
		return fmt.Errorf("kubectl %s: %s", args[0], cmp.Or(lastLines(stderr.String()), err.Error()))
	case len(bytes.TrimSpace(out)) == 0:
		return nil
	}
	if err := json.Unmarshal(out, v); err != nil {
		return fmt.Errorf("kubectl %s: unexpected output: %w", args[0], err)
	}
	return nil
}

// lastLines returns the end of kubectl's messages, where the cause is, without the log lines of its retries.
func lastLines(stderr string) string {
	lines := strings.Split(strings.TrimSpace(stderr), "\n")
	lines = slices.DeleteFunc(lines, func(l string) bool { return strings.Contains(l, ".go:") })
	return jobhooks.Printable(strings.Join(lines[max(0, len(lines)-3):], " "), 400)
}

// job returns a Job and its pods.
func (k Kubectl) job(ctx context.Context, name string) (j job, pods []pod, err error) {
	if err := k.run(ctx, listTimeout, &j, k.Namespace, "get", "jobs.batch", name, "--ignore-not-found", "--output=json"); err != nil {
		return j, nil, err
	}
	if j.Metadata.UID == "" {
		where := "the current namespace (see --namespace)"
		if k.Namespace != "" {
			where = "namespace " + k.Namespace
		}
		return j, nil, input.Errorf("there is no Job %s in %s; a report needs the Job and its pods, so make it before they are deleted", name, where)
	}
	var labels []string
	for _, key := range slices.Sorted(maps.Keys(j.Spec.Selector.MatchLabels)) {
		labels = append(labels, key+"="+j.Spec.Selector.MatchLabels[key])
	}
	var all list[pod]
	err = k.run(ctx, listTimeout, &all, j.Metadata.Namespace, "get", "pods", "--selector="+strings.Join(labels, ","), "--output=json")
	return j, all.Items, err
}

// instanceTypes returns the instance type of each node that has one.
func (k Kubectl) instanceTypes(ctx context.Context) (map[string]string, error) {
	var nodes list[struct{ Metadata metadata }]
	err := k.run(ctx, listTimeout, &nodes, "", "get", "nodes", "--output=json")
	types := map[string]string{}
	for _, n := range nodes.Items {
		labels := n.Metadata.Labels
		types[n.Metadata.Name] = cmp.Or(labels["node.kubernetes.io/instance-type"], labels["beta.kubernetes.io/instance-type"])
	}
	return types, err
}

// askAgents fills in the history of each node. Agents tell each other only about jobs that they shared, and each node
// pulls as a job of its own, so every agent is asked directly.
func (k Kubectl) askAgents(ctx context.Context, s *start) {
	var all list[pod]
	listErr := k.run(ctx, listTimeout, &all, "", "get", "pods", "--all-namespaces", "--selector="+agentSelector, "--output=json")
	agents := map[string]metadata{}
	for _, p := range all.Items {
		if p.Status.Phase == "Running" && p.Metadata.ownedBy(func(o owner) bool { return o.Kind == "DaemonSet" && o.Name == agentDaemonSet }) {
			agents[p.Spec.NodeName] = p.Metadata
		}
	}
	var g errgroup.Group
	g.SetLimit(execFanOut)
	for _, n := range s.nodes {
		agent, ok := agents[n.name]
		if !ok {
			n.historyErr = cmp.Or(listErr, errors.New("no muster pod is running there"))
			continue
		}
		g.Go(func() error {
			var history control.HostRecords
			n.historyErr = k.run(ctx, execTimeout, &history, agent.Namespace, "exec", agent.Name, "--",
				"muster", "report", "--hosts="+n.name, "--records="+strings.Join(s.repositories(), ","))
			n.history = history.Records
			return nil
		})
	}
	_ = g.Wait()
}
