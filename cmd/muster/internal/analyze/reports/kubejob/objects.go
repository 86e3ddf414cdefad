package kubejob

import (
	"cmp"
	"fmt"
	"slices"
	"time"
)

// The fields of Kubernetes objects that a report needs.
type (
	list[T any] struct{ Items []T }

	owner struct{ Kind, Name, UID string }

	metadata struct {
		Name, Namespace, UID string
		CreationTimestamp    time.Time
		Labels               map[string]string
		OwnerReferences      []owner
	}

	job struct {
		Metadata metadata
		Spec     struct {
			Parallelism, Completions *int
			Selector                 struct{ MatchLabels map[string]string }
		}
	}

	pod struct {
		Metadata metadata
		Spec     struct {
			NodeName                   string
			InitContainers, Containers []struct{ Name, Image string }
		}
		Status struct {
			Phase, Reason, Message string
			Conditions             []struct {
				Type, Status, Message string
				LastTransitionTime    time.Time
			}
			InitContainerStatuses, ContainerStatuses []container
		}
	}

	container struct {
		Name, ImageID    string
		RestartCount     int
		State, LastState containerState
	}

	containerState struct {
		Waiting             struct{ Reason, Message string }
		Running, Terminated struct{ StartedAt, FinishedAt time.Time }
	}
)

func (m metadata) ownedBy(is func(owner) bool) bool {
	return slices.ContainsFunc(m.OwnerReferences, is)
}

// width is how many pods the Job starts with, or 0 if it is paused.
func (j job) width() int {
	n := 1
	if j.Spec.Parallelism != nil {
		n = *j.Spec.Parallelism
	}
	if j.Spec.Completions != nil {
		n = min(n, *j.Spec.Completions)
	}
	return max(n, 0)
}

// scheduled returns when the pod got its node. For a pod without one, it returns the scheduler's explanation.
func (p pod) scheduled() (at time.Time, why string) {
	for _, c := range p.Status.Conditions {
		if c.Type == "PodScheduled" && c.Status == "True" {
			at = c.LastTransitionTime
		} else if c.Type == "PodScheduled" {
			why = c.Message
		}
	}
	return cmp.Or(at, p.Metadata.CreationTimestamp), why
}

// started returns when the last of the pod's containers first started. Kubernetes keeps a container's current run and
// one earlier run, so after more restarts exact is false and the time is only an upper bound.
func (p pod) started() (at time.Time, exact bool, err error) {
	exact = true
	for _, c := range p.Status.ContainerStatuses {
		first, runs := c.firstStart()
		if runs == 0 {
			return time.Time{}, false, p.notStarted()
		}
		at, exact = latest(at, first), exact && runs > c.RestartCount
	}
	if at.IsZero() {
		return at, false, p.notStarted()
	}
	return at, exact, nil
}

// firstStart returns the earliest start that Kubernetes still has, and how many it has.
func (c container) firstStart() (first time.Time, runs int) {
	for _, s := range []containerState{c.State, c.LastState} {
		// A container that could not be started has the Unix epoch as its start.
		if t := cmp.Or(s.Running.StartedAt, s.Terminated.StartedAt); t.Unix() > 0 {
			first, runs = t, runs+1
		}
	}
	return first, runs
}

func (p pod) notStarted() error {
	reason, message := cmp.Or(p.Status.Reason, p.Status.Phase), p.Status.Message
	for _, c := range slices.Concat(p.Status.InitContainerStatuses, p.Status.ContainerStatuses) {
		if w := c.State.Waiting; w.Reason != "" && p.Status.Reason == "" {
			reason, message = w.Reason, w.Message
			break
		}
	}
	if message != "" {
		reason += ": " + message
	}
	return fmt.Errorf("pod %s has not started: %s", p.Metadata.Name, reason)
}

func latest(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}
