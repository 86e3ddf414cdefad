package lab

import (
	"context"
	"fmt"
	"net/url"
	"slices"
	"time"
)

// A Condition is one of the conditions of a node or a pod.
type Condition struct{ Type, Status, Message string }

func isTrue(conditions []Condition, name string) bool {
	return slices.ContainsFunc(conditions, func(c Condition) bool { return c.Type == name && c.Status == "True" })
}

// A Pod has the fields of a pod that tests read.
type Pod struct {
	Metadata struct {
		Name, UID         string
		CreationTimestamp time.Time
		DeletionTimestamp *time.Time
	}
	Spec   struct{ NodeName string }
	Status struct {
		Phase, Reason, Message, PodIP string
		Conditions                    []Condition
		ContainerStatuses             []struct {
			ContainerID, ImageID string
			RestartCount         int
			State                struct {
				Waiting             struct{ Reason, Message string }
				Running, Terminated struct{ StartedAt time.Time }
			}
		}
	}
}

// Ready reports whether the pod is ready, and not being deleted.
func (p Pod) Ready() bool {
	return p.Metadata.DeletionTimestamp == nil && isTrue(p.Status.Conditions, "Ready")
}

// Succeeded reports whether all containers of the pod have exited with 0.
func (p Pod) Succeeded() bool { return p.Status.Phase == "Succeeded" }

// Pods lists the pods of a namespace that match a label selector, which may be empty.
func (c *Cluster) Pods(namespace, selector string) ([]Pod, error) {
	var list struct{ Items []Pod }
	err := c.Get("/api/v1/namespaces/"+namespace+"/pods?labelSelector="+url.QueryEscape(selector), &list)
	return list.Items, err
}

// WaitPods waits up to four minutes until exactly n pods match the selector and all satisfy ok, such as [Pod.Ready].
func (c *Cluster) WaitPods(ctx context.Context, namespace, selector string, n int, ok func(Pod) bool) (pods []Pod, err error) {
	err = Wait(ctx, 4*time.Minute, func() error {
		if pods, err = c.Pods(namespace, selector); err != nil {
			return err
		}
		if len(pods) != n {
			return fmt.Errorf("%d pods match %q in %s, want %d", len(pods), selector, namespace, n)
		}
		for _, p := range pods {
			if !ok(p) {
				return fmt.Errorf("pod %s on %q: %+v", p.Metadata.Name, p.Spec.NodeName, p.Status)
			}
		}
		return nil
	})
	return pods, err
}
