package api

import (
	"slices"
	"time"
)

// The types in this file have only the fields that muster reads.

// Metadata is common to all objects.
type Metadata struct {
	Name              string    `json:"name"`
	UID               string    `json:"uid"`
	ResourceVersion   string    `json:"resourceVersion"`
	CreationTimestamp time.Time `json:"creationTimestamp"`
	DeletionTimestamp time.Time `json:"deletionTimestamp,omitzero"`
}

func (m Metadata) metadata() Metadata { return m }

// An Object is any of the types that embed Metadata.
type Object interface{ metadata() Metadata }

// A ConfigMap holds text.
type ConfigMap struct {
	Metadata `json:"metadata"`
	Data     map[string]string `json:"data"`
}

// A Secret holds files.
type Secret struct {
	Metadata `json:"metadata"`
	Data     map[string][]byte `json:"data"`
}

// A Node is a machine of the cluster.
type Node struct {
	Metadata `json:"metadata"`
	Spec     struct {
		Taints []Taint `json:"taints"`
	} `json:"spec"`
}

// A Taint keeps all its fields, because a patch replaces a node's whole list.
type Taint map[string]any

// A Pod is a group of containers on a node.
type Pod struct {
	Metadata `json:"metadata"`
	Spec     struct {
		NodeName string `json:"nodeName"`
	} `json:"spec"`
	Status struct {
		HostIP     string      `json:"hostIP"`
		Conditions []Condition `json:"conditions"`
	} `json:"status"`
}

// A Condition is one aspect of a pod's status.
type Condition struct {
	Type   string `json:"type"`
	Status string `json:"status"`
}

// Ready reports whether the pod passes its readiness probe and is not being deleted.
func (p Pod) Ready() bool {
	return p.DeletionTimestamp.IsZero() && slices.Contains(p.Status.Conditions, Condition{"Ready", "True"})
}

// An Event tells administrators about an object.
type Event struct {
	Metadata struct {
		Name string `json:"name"`
	} `json:"metadata"`
	InvolvedObject Reference `json:"involvedObject"`
	Type           string    `json:"type"`
	Reason         string    `json:"reason"`
	Message        string    `json:"message"`
	Source         struct {
		Component string `json:"component"`
		Host      string `json:"host"`
	} `json:"source"`
	Count          int       `json:"count"`
	FirstTimestamp time.Time `json:"firstTimestamp"`
	LastTimestamp  time.Time `json:"lastTimestamp"`
}

// A Reference names an object.
type Reference struct {
	APIVersion string `json:"apiVersion"`
	Kind       string `json:"kind"`
	Namespace  string `json:"namespace"`
	Name       string `json:"name"`
	UID        string `json:"uid"`
}

// TokenReviews is the path at which a TokenReview is created.
const TokenReviews = "/apis/authentication.k8s.io/v1/tokenreviews"

// A TokenReview asks the API server whose a token is.
type TokenReview struct {
	Spec struct {
		Token     string   `json:"token"`
		Audiences []string `json:"audiences"`
	} `json:"spec"`
	Status TokenStatus `json:"status,omitzero"`
}

// A TokenStatus is the result of a TokenReview.
type TokenStatus struct {
	Authenticated bool     `json:"authenticated"`
	Audiences     []string `json:"audiences"`
	Error         string   `json:"error"`
	User          struct {
		Username string              `json:"username"`
		Extra    map[string][]string `json:"extra"`
	} `json:"user"`
}
