package control

// A CheckRequest has the agent try its network, in its own environment, for 'muster doctor'.
type CheckRequest struct {
	// Image, if set, is resolved as for a job on this node. Otherwise the agent contacts some of its peers.
	Image  string            `json:"image,omitempty"`
	Secret map[string]string `json:"secret,omitempty"` // as in StageRequest
}

// A Check is the result of a CheckRequest.
type Check struct {
	Gossip    string   `json:"gossip,omitempty"`  // the control address; empty: gossip is disabled
	Listen    []string `json:"listen"`            // for peers
	Waiting   string   `json:"waiting,omitempty"` // why the node lacks an address that it needs
	JoinError string   `json:"joinError,omitempty"`
	Seed      bool     `json:"seed,omitempty"` // this node contacts registries itself

	Peers      []PeerCheck     `json:"peers,omitempty"`
	Registries []RegistryCheck `json:"registries,omitempty"` // empty if the node needs a seed and knows none
}

// A PeerCheck is the result of contacting another agent. Errors are empty after success.
type PeerCheck struct {
	Host string `json:"host"`
	Seed bool   `json:"seed,omitempty"` // this node depends on it for registries

	Error     string `json:"error,omitempty"`     // of an RPC; nothing else was tried
	DataError string `json:"dataError,omitempty"` // of a request for image data
	BackError string `json:"backError,omitempty"` // of the peer's RPC to this node
	// NoData and NoBack say that those were not tried: a scheduler needs no image data, and older agents do not call back.
	NoData bool `json:"noData,omitempty"`
	NoBack bool `json:"noBack,omitempty"`
}

// A RegistryCheck is one agent's attempt to resolve an image.
type RegistryCheck struct {
	Host  string `json:"host"`
	Error *Error `json:"error,omitempty"` // with CodeNoAgent if the host did not try
}
