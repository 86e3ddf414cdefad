package control

import (
	"context"
)

// A RemoveRequest asks agents to remove images from their caches.
type RemoveRequest struct {
	Images   []string `json:"images"`             // names, digests or digest prefixes
	Nodes    []string `json:"nodes,omitempty"`    // empty: those of a cluster status
	Expected []string `json:"expected,omitempty"` // see StatusRequest
}

// A Removal is one node's answer to a RemoveRequest.
type Removal struct {
	Host    string   `json:"host"`
	Removed []string `json:"removed,omitempty"` // digests
	InUse   []string `json:"inUse,omitempty"`   // digests
	Error   string   `json:"error,omitempty"`
	// Matched lists those of the requested names that stood for an image.
	Matched []string `json:"matched,omitempty"`
}

// Remove has the agent remove images on many nodes.
func (c *Client) Remove(ctx context.Context, q RemoveRequest) ([]Removal, error) {
	return ask[[]Removal](ctx, c, "Remove", q)
}

// A remover is an Agent that removes images. The method is optional so that earlier implementations of Agent still compile.
type remover interface {
	Remove(context.Context, Caller, RemoveRequest) ([]Removal, error)
}

func serveRemove(s *Server, ctx context.Context, c Caller, q RemoveRequest) ([]Removal, error) {
	if r, ok := s.Agent.(remover); ok {
		return r.Remove(ctx, c, q)
	}
	return nil, Errorf(CodeUnsupported, "this agent cannot remove images")
}
