package control

import "time"

// The states of a node in a cluster status.
const (
	NodeUp          = "up"
	NodeDraining    = "draining"
	NodeUnreachable = "unreachable"
	NodeOff         = "off"     // unreachable, because the scheduler has powered it down
	NodeUnknown     = "unknown" // reachable, but its version has no status RPC
)

// A NodeStatus summarizes one agent. Any peer may request it, so it names no job, image or user.
type NodeStatus struct {
	Host      string        `json:"host"`
	State     string        `json:"state"`
	Version   string        `json:"version,omitempty"`
	Up        time.Duration `json:"up,omitempty"`
	Store     StoreStatus   `json:"store,omitzero"`
	Jobs      int           `json:"jobs"`
	Failed    int           `json:"failed"`        // jobs among Jobs whose staging failed
	Time      time.Time     `json:"time,omitzero"` // the node's clock
	Problems  []string      `json:"problems,omitempty"`
	Fault     *Error        `json:"fault,omitempty"`     // why the node cannot stage any image now
	HasPolicy bool          `json:"hasPolicy,omitempty"` // policy.command is set

	// Bytes moved since the agent started, for jobs and for the mirror.
	FromRegistries int64 `json:"fromRegistries"`
	FromPeers      int64 `json:"fromPeers"`
	Sent           int64 `json:"sent"`
}
